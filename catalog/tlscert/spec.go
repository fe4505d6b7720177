// Package tlscert defines the certificates that ingress gateways present to clients outside the mesh. A Spec
// is what the user requests, a Bundle is what a gateway's proxy receives, and a Report is what each host is
// serving.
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
	// MaxCertificates is the maximum number of certificates per gateway.
	MaxCertificates = 100
	// maxHosts is Let's Encrypt's limit on names per certificate.
	maxHosts = 100
	// maxHost is the longest DNS name (RFC 1035, section 2.3.4).
	maxHost = 253
	maxText = 255
)

// Spec configures one certificate of an ingress gateway. The certificate is either loaded from files or
// issued through ACME.
type Spec struct {
	// Name is unique within the gateway.
	Name string `json:"name"`
	// CertFile contains the certificate and its intermediates, and KeyFile the key; by default, CertFile contains both. They are
	// relative to the gateway's directory on each host, so that write access to a gateway doesn't expose the hosts' other keys.
	CertFile string `json:"cert_file,omitempty"`
	KeyFile  string `json:"key_file,omitempty"`
	ACME     *ACME  `json:"acme,omitempty"`
	// Default serves this certificate to clients that send no server name, or one that matches no certificate.
	Default bool `json:"default,omitzero"`
}

// ACME configures a certificate that the servers order and renew automatically.
type ACME struct {
	// Issuer names a block in the configuration of the servers.
	Issuer string `json:"issuer"`
	// Hosts are DNS names, which may begin with "*.".
	Hosts []string `json:"hosts"`
	// Challenge is HTTP01 by default.
	Challenge ChallengeType `json:"challenge,omitempty" keyword:"lower"`
	// Profile is a profile from the issuer's ACME directory. If it is empty, the issuer chooses.
	Profile string `json:"profile,omitempty"`
	// KeyType is P256 by default.
	KeyType KeyType `json:"key_type,omitempty" keyword:"lower"`
}

// ChallengeType is an ACME method for proving control of a domain name.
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

// WithDefaults returns a copy with the defaults filled in and the hosts sorted, so that equivalent specs compare equal.
func (a ACME) WithDefaults() ACME {
	a.Challenge, a.KeyType = cmp.Or(a.Challenge, HTTP01), cmp.Or(a.KeyType, P256)
	a.Hosts = slices.Sorted(slices.Values(a.Hosts))
	return a
}

// Validate reports every problem with the certificates of one gateway; see catalog.FieldErrors.
func Validate(all []Spec) error {
	var p catalog.Problems
	if len(all) > MaxCertificates {
		p.Add("", "has %d certificates, but at most %d are allowed: combine several hosts in one certificate", len(all), MaxCertificates)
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

// Validate reports every problem with one certificate; see catalog.FieldErrors.
func (s Spec) Validate() error {
	var p catalog.Problems
	p.Under("name", catalog.CheckLabel(s.Name))
	switch {
	case s.ACME != nil && s.CertFile+s.KeyFile != "":
		p.Add("acme", "cannot be combined with certificate files: remove either acme, or cert_file and key_file")
	case s.ACME != nil:
		p.Under("acme", s.ACME.validate())
	case s.CertFile == "":
		p.Add("cert_file", "missing: specify cert_file and key_file, or an acme block")
	default:
		p.Under("cert_file", checkFile(s.CertFile))
		p.Under("key_file", checkFile(s.KeyFile))
	}
	return p.Err()
}

func checkFile(path string) error {
	if path != "" && (!filepath.IsLocal(path) || filepath.Clean(path) != path || len(path) > maxText || strings.ContainsFunc(path, unicode.IsControl)) {
		return fmt.Errorf("invalid path %q: use a path such as \"shop.pem\", relative to /etc/meshd/gateways/NAMESPACE/GATEWAY on the gateway's hosts; use a symlink for files stored elsewhere", path)
	}
	return nil
}

func (a ACME) validate() error {
	var p catalog.Problems
	if a.Issuer == "" {
		p.Add("issuer", "missing: specify an issuer from acme_issuers in the server configuration")
	} else {
		p.Under("issuer", catalog.CheckLabel(a.Issuer))
	}
	if !slices.Contains([]ChallengeType{"", HTTP01, TLSALPN01, DNS01}, a.Challenge) {
		p.Add("challenge", "unknown challenge type %q: must be %q, %q or %q", a.Challenge, HTTP01, TLSALPN01, DNS01)
	}
	if !slices.Contains([]KeyType{"", P256, P384, RSA2048, RSA4096}, a.KeyType) {
		p.Add("key_type", "unknown key type %q: must be %q, %q, %q or %q", a.KeyType, P256, P384, RSA2048, RSA4096)
	}
	if len(a.Profile) > maxText || strings.ContainsFunc(a.Profile, unicode.IsControl) {
		p.Add("profile", "must be the name of a profile that the issuer offers, such as \"shortlived\"")
	}
	if len(a.Hosts) == 0 || len(a.Hosts) > maxHosts {
		p.Add("hosts", "has %d hosts, but must have 1 to %d, such as [\"shop.example.com\"]", len(a.Hosts), maxHosts)
		return p.Err()
	}
	for i, host := range a.Hosts {
		at := fmt.Sprintf("hosts[%d]", i)
		name, wildcard := strings.CutPrefix(host, "*.")
		switch err := CheckDomain(name); {
		case err != nil:
			p.Add(at, "%q: %v", host, err)
		case wildcard && a.Challenge != DNS01:
			p.Add(at, "%q is a wildcard, which requires a DNS challenge: set challenge = %q", host, DNS01)
		case slices.Contains(a.Hosts[:i], host):
			p.Add(at, "%q is listed twice: remove one", host)
		}
	}
	return p.Err()
}

// CheckDomain returns an error if name is not a valid DNS name for a certificate.
func CheckDomain(name string) error {
	if _, err := netip.ParseAddr(name); err == nil {
		return errors.New("must be a DNS name; certificates for IP addresses must be loaded from files")
	}
	if len(name) > maxHost || slices.ContainsFunc(strings.Split(name, "."), func(label string) bool { return catalog.CheckLabel(label) != nil }) {
		return errors.New("must be a lowercase DNS name without a scheme, port or trailing dot; use the xn-- form for internationalized names")
	}
	return nil
}
