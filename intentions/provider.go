package intentions

import (
	"cmp"
	"crypto/x509"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/httptoken"
)

// A JWTProvider is an issuer of end-user tokens. It is a separate resource because it makes the servers fetch
// a URL, which needs a different permission from writing intentions.
type JWTProvider struct {
	Name string `json:"name"`
	// Issuer is the exact iss claim of the provider's tokens.
	Issuer string `json:"issuer"`
	// JWKSURL is the HTTPS URL of the issuer's keys. CAPEM contains the root certificates for that URL, and
	// defaults to the system trust store.
	JWKSURL string `json:"jwks_url,omitempty"`
	CAPEM   string `json:"ca_pem,omitempty"`
	// JWKS contains the keys inline, instead of a URL.
	JWKS string `json:"jwks,omitempty"`
	// Refresh is how often the keys are fetched.
	Refresh catalog.Duration `json:"refresh,omitzero"`
	// KeyGrace is how long a key remains valid after it disappears from the URL. During key rotation, an
	// issuer's servers and caches can briefly disagree.
	KeyGrace *catalog.Duration `json:"key_grace,omitempty"`
	// ClockSkew is the tolerance for the timestamps in a token.
	ClockSkew *catalog.Duration `json:"clock_skew,omitempty"`
	// Header is the header that contains the token. The "Bearer" prefix is required in "authorization", and
	// optional in other headers.
	Header string `json:"header,omitempty"`
	// Cookie and Query name a cookie and a query parameter that can also contain the token. Neither is read by default.
	Cookie string `json:"cookie,omitempty"`
	Query  string `json:"query,omitempty"`
}

const (
	fieldAuthorization = "authorization"
	maxDocument        = 64 << 10
)

// WithDefaults returns a copy of j with all defaults filled in.
func (j JWTProvider) WithDefaults() JWTProvider {
	j.Header = cmp.Or(strings.ToLower(j.Header), fieldAuthorization)
	j.ClockSkew = cmp.Or(j.ClockSkew, new(catalog.Duration(time.Minute)))
	if j.JWKSURL != "" {
		j.Refresh = cmp.Or(j.Refresh, catalog.Duration(10*time.Second))
		j.KeyGrace = cmp.Or(j.KeyGrace, new(catalog.Duration(5*time.Minute)))
	}
	return j
}

// Validate reports every problem in the provider as catalog.FieldErrors.
func (j JWTProvider) Validate() error {
	var p catalog.Problems
	if err := catalog.CheckLabel(j.Name); err != nil {
		p.Add("name", "%v", err)
	}
	if checkText(&p, "issuer", j.Issuer, maxValue); j.Issuer == "" {
		p.Add("issuer", "missing: specify the iss claim of the tokens, such as \"https://sso.example.com\"")
	}
	switch {
	case (j.JWKSURL == "") == (j.JWKS == ""):
		p.Add("jwks_url", "specify exactly one of jwks_url and jwks to provide the issuer's keys")
	case j.JWKSURL != "":
		j.validateURL(&p)
	case j.CAPEM != "" || j.Refresh != 0 || j.KeyGrace != nil:
		p.Add("jwks", "ca_pem, refresh and key_grace apply only with jwks_url: remove them")
	case len(j.JWKS) > maxDocument:
		p.Add("jwks", "has %d bytes, but at most %d are allowed", len(j.JWKS), maxDocument)
	default:
		if _, err := jwt.ParseKeys([]byte(j.JWKS)); err != nil {
			p.Add("jwks", "%v", err)
		}
	}
	j = j.WithDefaults()
	checkDuration(&p, "clock_skew", *j.ClockSkew, 0, 10*time.Minute)
	if !httptoken.Valid(j.Header) || j.Header == "cookie" || strings.HasPrefix(j.Header, "mesh-") {
		p.Add("header", "%q cannot be used for tokens: choose a header such as \"x-user-token\", or omit the field to use Authorization", j.Header)
	}
	checkParameterName(&p, "cookie", j.Cookie)
	checkParameterName(&p, "query", j.Query)
	return p.Err()
}

func checkParameterName(p *catalog.Problems, at, name string) {
	const maxName = 128
	if len(name) > maxName || slices.ContainsFunc([]byte(name), func(c byte) bool { return !unreserved(c) }) {
		p.Add(at, "invalid name %q: must have at most %d letters, digits, dots, hyphens and underscores", name, maxName)
	}
}

func (j JWTProvider) validateURL(p *catalog.Problems) {
	checkText(p, "jwks_url", j.JWKSURL, maxPath)
	if u, err := url.Parse(j.JWKSURL); err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil {
		p.Add("jwks_url", "must be an https:// URL without credentials: over plain HTTP, an attacker on the network could substitute other keys")
	}
	if j.CAPEM != "" && (len(j.CAPEM) > maxDocument || strings.Contains(j.CAPEM, "PRIVATE KEY") || !credential.AddRoots(x509.NewCertPool(), j.CAPEM)) {
		p.Add("ca_pem", "must contain PEM-encoded certificates (at most %d bytes) and no private key", maxDocument)
	}
	j = j.WithDefaults()
	checkDuration(p, "refresh", j.Refresh, time.Second, 24*time.Hour)
	checkDuration(p, "key_grace", *j.KeyGrace, 0, 24*time.Hour)
}

func checkDuration(p *catalog.Problems, at string, d catalog.Duration, least, most time.Duration) {
	if d.Std() < least || d.Std() > most {
		p.Add(at, "%s is out of range: must be between %s and %s", d, catalog.Duration(least), catalog.Duration(most))
	}
}

// An Issuer is the part of a JWTProvider that a proxy needs to verify tokens.
type Issuer struct {
	Issuer    string           `json:"issuer"`
	Keys      []jwt.Key        `json:"keys,omitempty"`
	ClockSkew catalog.Duration `json:"clock_skew,omitzero"`
	Header    string           `json:"header,omitempty"`
	Cookie    string           `json:"cookie,omitempty"`
	Query     string           `json:"query,omitempty"`
}

// Resolve returns the provider's Issuer, with the inline keys if there are any and the fetched keys otherwise.
func (j JWTProvider) Resolve(fetched []jwt.Key) Issuer {
	j = j.WithDefaults()
	out := Issuer{Issuer: j.Issuer, Keys: fetched, ClockSkew: *j.ClockSkew, Header: j.Header, Cookie: j.Cookie, Query: j.Query}
	if j.JWKS != "" {
		out.Keys, _ = jwt.ParseKeys([]byte(j.JWKS)) // without keys, no token is accepted
	}
	return out
}
