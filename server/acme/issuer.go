package acme

import (
	"encoding/base64"
	"errors"
	"fmt"
	"net/mail"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
)

const (
	defaultDNSWait = time.Minute
	maxDNSWait     = 20 * time.Minute
)

// Issuers is the acme_issuers list in server.hcl. It is not part of the API, so API users cannot make a server call a URL or
// run a hook.
type Issuers []Issuer

// Issuer configures an account on an ACME server and the gateways that may use it. Its files are reread for each order.
type Issuer struct {
	Name string `json:"name"`
	// Directory is the URL of the ACME server. It has no default.
	Directory string `json:"directory"`
	// CAFile holds the roots that verify that URL, instead of the system roots.
	CAFile       string `json:"ca_file,omitempty"`
	Email        string `json:"email,omitempty"`
	AgreeToTerms bool   `json:"agree_to_terms,omitzero"`
	// EABKeyID and EABKeyFile bind the account to an existing account at the CA (RFC 8555, section 7.3.4).
	EABKeyID   string `json:"eab_key_id,omitempty"`
	EABKeyFile string `json:"eab_key_file,omitempty"`
	// ShareAccount uses one account for all gateways, which can then order certificates for each other's names.
	ShareAccount bool `json:"share_account,omitzero"`
	// Gateways lists the gateways that may use the issuer, with the same patterns as a node's services.
	Gateways []string `json:"gateways"`
	// Domains, if set, restricts orders to these domains and their subdomains.
	Domains []string `json:"domains,omitempty"`
	// DNSHook is the path of an executable that sets TXT records. DNSWait is their propagation delay (default one minute).
	DNSHook string            `json:"dns_hook,omitempty"`
	DNSWait *catalog.Duration `json:"dns_wait,omitempty"`
}

// Validate reports every problem as catalog.FieldErrors. It does no I/O.
func (all Issuers) Validate() error {
	var p catalog.Problems
	for i, issuer := range all {
		at := fmt.Sprintf("[%d]", i)
		p.Under(at, issuer.validate())
		if _, twice := all[:i].named(issuer.Name); twice {
			p.Add(at+".name", "duplicate name %q: rename one of the issuers", issuer.Name)
		}
	}
	return p.Err()
}

func (i Issuer) validate() error {
	var p catalog.Problems
	p.Under("name", catalog.CheckLabel(i.Name))
	if u, err := url.Parse(i.Directory); err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil {
		p.Add("directory", "must be the https:// URL of your CA's ACME directory, without credentials")
	}
	if address, err := mail.ParseAddress(i.Email); i.Email != "" && (err != nil || address.Address != i.Email) {
		p.Add("email", "%q: must be a single email address, such as \"ops@example.com\"", i.Email)
	}
	if (i.EABKeyID == "") != (i.EABKeyFile == "") {
		p.Add("eab_key_id", "set both eab_key_id and eab_key_file, or neither")
	}
	for _, file := range [][2]string{{"ca_file", i.CAFile}, {"eab_key_file", i.EABKeyFile}, {"dns_hook", i.DNSHook}} {
		if file[1] != "" && !filepath.IsAbs(file[1]) {
			p.Add(file[0], "must be an absolute path")
		}
	}
	if len(i.Gateways) == 0 {
		p.Add("gateways", "missing: list the gateways that may use this issuer, such as [\"edge\"], [\"shop/*\"] or [\"*\"]")
	}
	for n, pattern := range i.Gateways {
		p.Under(fmt.Sprintf("gateways[%d]", n), catalog.CheckPattern(pattern))
	}
	for n, domain := range i.Domains {
		if err := tlscert.CheckDomain(domain); err != nil {
			p.Add(fmt.Sprintf("domains[%d]", n), "%q: %v; a domain also covers its subdomains", domain, err)
		}
	}
	if i.DNSHook != "" && len(i.Domains) == 0 {
		p.Add("domains", "missing: dns_hook can validate any name in its zones, so list the domains that these gateways may use")
	}
	if d := i.dnsWait(); d < 0 || d > maxDNSWait {
		p.Add("dns_wait", "%s is out of range: must be between 0s and %s", d, catalog.Duration(maxDNSWait))
	}
	return p.Err()
}

// CheckFiles reads the files of all issuers. It makes no network calls.
func (all Issuers) CheckFiles() error {
	var errs []error
	for _, i := range all {
		_, roots := pemfile.Pool(i.CAFile)
		_, eab := i.eabKey()
		if err := errors.Join(roots, eab, checkHook(i.DNSHook)); err != nil {
			errs = append(errs, fmt.Errorf("acme_issuers: %s: %w", i.Name, err))
		}
	}
	return errors.Join(errs...)
}

func (all Issuers) names() (names []string) {
	for _, i := range all {
		names = append(names, i.Name)
	}
	return names
}

func (all Issuers) named(name string) (Issuer, bool) {
	if i := slices.IndexFunc(all, func(i Issuer) bool { return i.Name == name }); i >= 0 {
		return all[i], true
	}
	return Issuer{}, false
}

// permit returns a certificate's issuer, or an error that explains why the gateway can't order the certificate.
func (all Issuers) permit(gateway catalog.Name, spec tlscert.ACME) (Issuer, error) {
	i, ok := all.named(spec.Issuer)
	switch {
	case !ok:
		return i, fmt.Errorf("the leader has no issuer %q (configured: %q): add it to acme_issuers in server.hcl on every server, and restart them", spec.Issuer, all.names())
	case !slices.ContainsFunc(i.Gateways, func(pattern string) bool { return catalog.Covers(pattern, gateway) }):
		return i, fmt.Errorf("issuer %s does not allow gateway %s: add it to the issuer's gateways in server.hcl", i.Name, gateway.Short())
	case spec.Challenge == tlscert.DNS01 && i.DNSHook == "":
		return i, fmt.Errorf("issuer %s cannot solve %s challenges: set its dns_hook in server.hcl", i.Name, tlscert.DNS01)
	case len(spec.Hosts) > maxNewProfileHosts && i.isLetsEncrypt() && (spec.Profile == "tlsserver" || spec.Profile == "shortlived"):
		return i, fmt.Errorf("issuer %s allows %d hosts with the %s profile, but the certificate has %d: split it into several certificates",
			i.Name, maxNewProfileHosts, spec.Profile, len(spec.Hosts))
	}
	for _, host := range spec.Hosts {
		if !i.covers(host) {
			return i, fmt.Errorf("issuer %s does not cover %s: add it to the issuer's domains in server.hcl", i.Name, host)
		}
	}
	return i, nil
}

// maxNewProfileHosts is the limit of Let's Encrypt's tlsserver and shortlived profiles. An ACME directory doesn't publish it.
const maxNewProfileHosts = 25

func (i Issuer) isLetsEncrypt() bool { return strings.Contains(i.Directory, ".api.letsencrypt.org/") }

func (i Issuer) covers(host string) bool {
	return len(i.Domains) == 0 || slices.ContainsFunc(i.Domains, func(domain string) bool { return strings.HasSuffix("."+host, "."+domain) })
}

// account returns the issuer's key prefix in state.ACMEAccounts. Issuers never share an account, because a CA caches each account's
// authorizations.
func (i Issuer) account() string {
	return i.Name + "." + tlscert.Hash(i.Directory)
}

func (i Issuer) dnsWait() time.Duration {
	if i.DNSWait == nil {
		return defaultDNSWait
	}
	return i.DNSWait.Std()
}

// eabKey returns the EAB key in unpadded base64url. CAs use all four base64 variants.
func (i Issuer) eabKey() (string, error) {
	if i.EABKeyFile == "" {
		return "", nil
	}
	key, err := pemfile.Secret(i.EABKeyFile)
	if err != nil {
		return "", err
	}
	key = strings.NewReplacer("+", "-", "/", "_", "=", "").Replace(key)
	if _, err := base64.RawURLEncoding.DecodeString(key); err != nil {
		return "", fmt.Errorf("%s does not contain a base64-encoded key", i.EABKeyFile)
	}
	return key, nil
}
