package catalog

import (
	"encoding/json"
	"net/url"
	"regexp"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// A Federation makes the mesh trust the certificate authorities of another SPIFFE trust domain, for
// identities in that domain only. Calls from those identities still need an intention.
type Federation struct {
	// Name is the other trust domain.
	Name string `json:"name"`
	// URL is the bundle endpoint. If it is empty, Bundle is used indefinitely.
	URL string `json:"url,omitempty"`
	// Profile is how the endpoint is authenticated: ProfileWeb or ProfileSPIFFE.
	Profile string `json:"profile,omitempty" keyword:"lower"`
	// EndpointID is the endpoint's SPIFFE ID, for ProfileSPIFFE. A trailing "*" matches any single segment.
	EndpointID string `json:"endpoint_id,omitempty"`
	// CAPEM contains the endpoint's root certificates, for ProfileWeb. It defaults to the server's system trust
	// store.
	CAPEM string `json:"ca_pem,omitempty"`
	// Bundle is a SPIFFE bundle or PEM-encoded root certificates. It is used until the endpoint first responds.
	Bundle string `json:"bundle,omitempty"`
	// Refresh is how often the endpoint is polled. It defaults to the bundle's refresh hint.
	Refresh Duration `json:"refresh,omitzero"`
}

// Descriptions returns each field's Markdown reference text, keyed by JSON path. The empty path describes the kind.
func (Federation) Descriptions() map[string]string {
	return map[string]string{
		"":            "Trusts the certificate authorities of another SPIFFE trust domain to issue identities in that domain. Intentions determine which services those identities can call.",
		"name":        "The other trust domain, such as `other.example.com`.",
		"url":         "The HTTPS URL of the trust domain's bundle endpoint. If omitted, `bundle` is used indefinitely.",
		"profile":     "How the bundle endpoint is authenticated: `https_web` or `https_spiffe`. Required if `url` is set.",
		"endpoint_id": "The SPIFFE ID of the bundle endpoint, for the `https_spiffe` profile. A trailing `*` matches any single path segment.",
		"ca_pem":      "The PEM-encoded CA certificates of the bundle endpoint, for the `https_web` profile. Defaults to the server's system trust store.",
		"bundle":      "The PEM-encoded root certificates, or a SPIFFE bundle in JSON format. Used until the bundle endpoint first responds.",
		"refresh":     "How often to poll the bundle endpoint, from `1s` to `24h`. Defaults to the bundle's refresh hint.",
	}
}

// The profiles of bundle endpoints (SPIFFE Federation, section 5.2).
const (
	ProfileWeb    = "https_web"
	ProfileSPIFFE = "https_spiffe"
)

// FederationStatus is the state of a federated trust domain's bundle, as seen by the servers.
type FederationStatus struct {
	// Roots and JWTKeys are the numbers of trusted root certificates and JWT keys.
	Roots   int `json:"roots"`
	JWTKeys int `json:"jwt_keys"`
	// Expires is when the last root certificate expires.
	Expires time.Time `json:"expires,omitzero"`
	// Updated is when the endpoint last returned a new bundle, or zero if it has never responded.
	Updated time.Time `json:"updated,omitzero"`
	// Error is the reason that fetching the bundle has failed since FailingSince.
	Error        string    `json:"error,omitempty"`
	FailingSince time.Time `json:"failing_since,omitzero"`
}

// endpointID matches the SPIFFE standard's grammar, which is broader than the mesh's own.
var endpointID = regexp.MustCompile(`^spiffe://([a-z0-9.-]+)(?:/[\w.-]+)+(?:/\*)?$`)

// EndpointDomain returns the trust domain of EndpointID, or "" if it is not a SPIFFE ID.
func (f Federation) EndpointDomain() string {
	if parts := endpointID.FindStringSubmatch(f.EndpointID); parts != nil {
		return parts[1]
	}
	return ""
}

// Validate reports every problem with the spec; see FieldErrors. The servers also parse the keys
// in Bundle.
func (f Federation) Validate() error {
	var p Problems
	if _, err := spiffe.ParseTrustDomain(f.Name); err != nil {
		p.Add("name", "invalid trust domain %q: use a lowercase name such as \"other.example.com\", without spiffe://", f.Name)
	}
	if strings.HasPrefix(strings.TrimSpace(f.Bundle), "{") {
		if !json.Valid([]byte(f.Bundle)) {
			p.Add("bundle", "is not valid JSON: paste the complete response from the bundle endpoint")
		}
	} else if f.Bundle != "" {
		p.Under("bundle", checkPEM(f.Bundle))
	}
	switch {
	case f.URL != "":
		f.validateEndpoint(&p)
	case f.Bundle == "":
		p.Add("url", "missing: specify the trust domain's bundle endpoint, or put its root certificates in bundle")
	case f != Federation{Name: f.Name, Bundle: f.Bundle}:
		p.Add("url", "missing: profile, endpoint_id, ca_pem and refresh have no effect without url")
	}
	return p.Err()
}

func (f Federation) validateEndpoint(p *Problems) {
	if u, err := url.Parse(f.URL); err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil {
		p.Add("url", "must be an HTTPS URL without credentials, such as \"https://other.example.com:7400/v1/ca/bundle\"")
	}
	if d := f.Refresh.Std(); d != 0 && (d < time.Second || d > 24*time.Hour) {
		p.Add("refresh", "%s is out of range: must be between 1s and 24h", f.Refresh)
	}
	switch f.Profile {
	case ProfileWeb:
		if f.EndpointID != "" {
			p.Add("endpoint_id", "applies only to the %s profile: remove it", ProfileSPIFFE)
		}
		if f.CAPEM != "" {
			p.Under("ca_pem", checkPEM(f.CAPEM))
		}
	case ProfileSPIFFE:
		if f.CAPEM != "" {
			p.Add("ca_pem", "applies only to the %s profile: put the root certificates in bundle instead", ProfileWeb)
		}
		if domain := f.EndpointDomain(); domain == "" {
			p.Add("endpoint_id", "invalid SPIFFE ID %q: specify the endpoint's ID, which for meshd is \"spiffe://%s/server/*\"", f.EndpointID, f.Name)
		} else if domain == f.Name && f.Bundle == "" {
			p.Add("bundle", "missing: the endpoint cannot be verified without the current root certificates of %s", f.Name)
		}
	default:
		p.Add("profile", "unknown profile %q: must be %q or %q", f.Profile, ProfileWeb, ProfileSPIFFE)
	}
}
