// Package tlscert has the nouns of the certificates that gateways show to clients outside the mesh: what users ask for (Spec), what
// travels to a gateway's hosts (Bundle), and what those say they serve (Report).
package tlscert

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"github.com/meshd/meshd/catalog"
)

const (
	// MaxCertificates is how many one gateway may have.
	MaxCertificates = 100
	// maxHosts is what Let's Encrypt puts into one certificate.
	maxHosts = 100
	// maxHost is the longest DNS name (RFC 1035, section 2.3.4).
	maxHost = 253
	maxText = 255
)

// Spec is one certificate of a gateway. It comes from files or by ACME.
type Spec struct {
	// Name is unique within the gateway.
	Name string `json:"name"`
	// CertFile has the certificate with its intermediates, and KeyFile its key; by default, CertFile has both. They are relative
	// to the gateway's folder on each host: whoever may write a gateway must not get at other keys of its hosts.
	CertFile string `json:"cert_file,omitempty"`
	KeyFile  string `json:"key_file,omitempty"`
	ACME     *ACME  `json:"acme,omitempty"`
	// Default shows it to clients that ask for no name, or for one that no certificate has.
	Default bool `json:"default,omitzero"`
}

// ACME asks the servers to order a certificate, and to renew it.
type ACME struct {
	// Issuer names a block in the configuration of the servers.
	Issuer string `json:"issuer"`
	// Hosts are DNS names, which may begin with "*.".
	Hosts []string `json:"hosts"`
	// Challenge is HTTP01 by default.
	Challenge ChallengeType `json:"challenge,omitempty"`
	// Profile is one that the issuer's directory lists; "" leaves the choice to it.
	Profile string `json:"profile,omitempty"`
	// KeyType is P256 by default.
	KeyType KeyType `json:"key_type,omitempty"`
}

// ChallengeType is a way to prove the control of a name.
type ChallengeType string

// The challenges of RFC 8555 and RFC 8737.
const (
	HTTP01    ChallengeType = "http-01"
	TLSALPN01 ChallengeType = "tls-alpn-01"
	DNS01     ChallengeType = "dns-01"
)

// KeyType is the algorithm and size of a key.
type KeyType string

// The types of keys.
const (
	P256    KeyType = "p256"
	P384    KeyType = "p384"
	RSA2048 KeyType = "rsa2048"
	RSA4096 KeyType = "rsa4096"
)

// WithDefaults returns a copy with the defaults filled in and the hosts sorted, so that equal wishes are equal values.
func (a ACME) WithDefaults() ACME {
	a.Challenge, a.KeyType = cmp.Or(a.Challenge, HTTP01), cmp.Or(a.KeyType, P256)
	a.Hosts = slices.Sorted(slices.Values(a.Hosts))
	return a
}

// Validate reports every problem of the certificates of one gateway; see catalog.FieldErrors.
func Validate(all []Spec) error {
	var p catalog.Problems
	if len(all) > MaxCertificates {
		p.Add("", "%d certificates, at most %d are allowed: put several hosts into one", len(all), MaxCertificates)
		return p.Err()
	}
	for i, s := range all {
		at := fmt.Sprintf("[%d]", i)
		p.Under(at, s.Validate())
		if slices.ContainsFunc(all[:i], func(o Spec) bool { return o.Name == s.Name }) {
			p.Add(at+".name", "%q is used twice: rename one", s.Name)
		}
	}
	return p.Err()
}

// Validate reports every problem of one certificate; see catalog.FieldErrors.
func (s Spec) Validate() error {
	var p catalog.Problems
	p.Under("name", catalog.CheckLabel(s.Name))
	switch {
	case s.ACME != nil && s.CertFile+s.KeyFile != "":
		p.Add("acme", "a certificate comes from files or by ACME: remove acme, or cert_file and key_file")
	case s.ACME != nil:
		p.Under("acme", s.ACME.validate())
	case s.CertFile == "":
		p.Add("cert_file", "missing: write cert_file and key_file, or a block acme")
	default:
		p.Under("cert_file", checkFile(s.CertFile))
		p.Under("key_file", checkFile(s.KeyFile))
	}
	return p.Err()
}

func checkFile(path string) error {
	if path != "" && (!filepath.IsLocal(path) || filepath.Clean(path) != path || len(path) > maxText || strings.ContainsFunc(path, unicode.IsControl)) {
		return fmt.Errorf("%q: write a path within the gateway's folder on its hosts, /etc/meshd/gateways/NAMESPACE/GATEWAY, "+
			"such as \"shop.pem\"; a link there may lead elsewhere", path)
	}
	return nil
}

func (a ACME) validate() error {
	var p catalog.Problems
	if a.Issuer == "" {
		p.Add("issuer", "missing: write the name of one of acme_issuers in the configuration of the servers")
	} else {
		p.Under("issuer", catalog.CheckLabel(a.Issuer))
	}
	if !slices.Contains([]ChallengeType{"", HTTP01, TLSALPN01, DNS01}, a.Challenge) {
		p.Add("challenge", "%q: write %q, %q or %q", a.Challenge, HTTP01, TLSALPN01, DNS01)
	}
	if !slices.Contains([]KeyType{"", P256, P384, RSA2048, RSA4096}, a.KeyType) {
		p.Add("key_type", "%q: write %q, %q, %q or %q", a.KeyType, P256, P384, RSA2048, RSA4096)
	}
	if len(a.Profile) > maxText || strings.ContainsFunc(a.Profile, unicode.IsControl) {
		p.Add("profile", "write the name of a profile that the issuer offers, such as \"shortlived\"")
	}
	if len(a.Hosts) == 0 || len(a.Hosts) > maxHosts {
		p.Add("hosts", "%d hosts: write 1 to %d, such as [\"shop.example.com\"]", len(a.Hosts), maxHosts)
		return p.Err()
	}
	for i, host := range a.Hosts {
		at := fmt.Sprintf("hosts[%d]", i)
		name, wildcard := strings.CutPrefix(host, "*.")
		switch err := CheckDomain(name); {
		case err != nil:
			p.Add(at, "%q: %v", host, err)
		case wildcard && a.Challenge != DNS01:
			p.Add(at, "%q is a wildcard, which only DNS can prove: write challenge = %q", host, DNS01)
		case slices.Contains(a.Hosts[:i], host):
			p.Add(at, "%q is listed twice: remove one", host)
		}
	}
	return p.Err()
}

// CheckDomain reports why name is not a DNS name as certificates have them.
func CheckDomain(name string) error {
	if _, err := netip.ParseAddr(name); err == nil {
		return errors.New("write a DNS name; a certificate for an address has to come from files")
	}
	if len(name) > maxHost || slices.ContainsFunc(strings.Split(name, "."), func(label string) bool { return catalog.CheckLabel(label) != nil }) {
		return errors.New("write a DNS name in lower case, without scheme, port or final dot, and an international name in its xn-- form")
	}
	return nil
}
