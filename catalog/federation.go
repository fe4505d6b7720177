package catalog

import (
	"encoding/json"
	"net/url"
	"regexp"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// A Federation makes the mesh believe the authorities of another trust domain, for the
// identities of that domain only. It allows no call: intentions do.
type Federation struct {
	// Name is the other trust domain.
	Name string `json:"name"`
	// URL is its bundle endpoint. Without one, Bundle stays in force.
	URL string `json:"url,omitempty"`
	// Profile says how the endpoint proves itself: ProfileWeb or ProfileSPIFFE.
	Profile string `json:"profile,omitempty"`
	// EndpointID is the endpoint's SPIFFE ID under ProfileSPIFFE. A last segment "*" stands
	// for any one.
	EndpointID string `json:"endpoint_id,omitempty"`
	// CAPEM has the endpoint's roots under ProfileWeb; those of the server's system when empty.
	CAPEM string `json:"ca_pem,omitempty"`
	// Bundle is in force until the endpoint has answered: a SPIFFE bundle, or roots as PEM.
	Bundle string `json:"bundle,omitempty"`
	// Refresh is how often the endpoint is asked; as its bundle hints when zero.
	Refresh Duration `json:"refresh,omitzero"`
}

// Descriptions returns the reference text of each field by its JSON path, in Markdown. The empty
// path has the description of the kind.
func (Federation) Descriptions() map[string]string {
	return map[string]string{
		"":            "Trusts the authorities of another SPIFFE trust domain, for the identities of that domain. Intentions decide what those may call.",
		"name":        "The other trust domain, such as `other.example.com`.",
		"url":         "The HTTPS URL of its bundle endpoint. Without it, `bundle` stays in force.",
		"profile":     "How the endpoint proves itself: `https_web` or `https_spiffe`. Required with `url`.",
		"endpoint_id": "With `https_spiffe`, the SPIFFE ID of the endpoint. A last segment `*` stands for any one.",
		"ca_pem":      "With `https_web`, the CA of the endpoint as PEM. By default, the CAs of the server's system.",
		"bundle":      "The roots as PEM, or a SPIFFE bundle as JSON. It is in force until the endpoint has answered.",
		"refresh":     "How often the endpoint is asked, `1s` to `24h`. By default, as often as its bundle hints.",
	}
}

// The profiles of bundle endpoints (SPIFFE Federation, section 5.2).
const (
	ProfileWeb    = "https_web"
	ProfileSPIFFE = "https_spiffe"
)

// FederationStatus is what the servers know of another trust domain.
type FederationStatus struct {
	// Roots and JWTKeys count the authorities in force.
	Roots   int `json:"roots"`
	JWTKeys int `json:"jwt_keys"`
	// Expires is when the last root ends.
	Expires time.Time `json:"expires,omitzero"`
	// Updated is when the endpoint last had a new bundle; zero: it has never answered.
	Updated time.Time `json:"updated,omitzero"`
	// Error says why the endpoint has given no bundle since FailingSince.
	Error        string    `json:"error,omitempty"`
	FailingSince time.Time `json:"failing_since,omitzero"`
}

// endpointID is the standard's grammar, which is wider than that of our own identities.
var endpointID = regexp.MustCompile(`^spiffe://([a-z0-9.-]+)(?:/[\w.-]+)+(?:/\*)?$`)

// EndpointDomain returns the trust domain of EndpointID, "" if that is no SPIFFE ID.
func (f Federation) EndpointDomain() string {
	if parts := endpointID.FindStringSubmatch(f.EndpointID); parts != nil {
		return parts[1]
	}
	return ""
}

// Validate reports every problem of the spec; see FieldErrors. The servers also read the keys
// in Bundle.
func (f Federation) Validate() error {
	var p Problems
	if _, err := spiffe.ParseTrustDomain(f.Name); err != nil {
		p.Add("name", "%q is no trust domain: write a lower-case name such as \"other.example.com\", without spiffe://", f.Name)
	}
	if strings.HasPrefix(strings.TrimSpace(f.Bundle), "{") {
		if !json.Valid([]byte(f.Bundle)) {
			p.Add("bundle", "is damaged JSON: paste all that the bundle endpoint answers")
		}
	} else if f.Bundle != "" {
		p.Under("bundle", checkPEM(f.Bundle))
	}
	switch {
	case f.URL != "":
		f.validateEndpoint(&p)
	case f.Bundle == "":
		p.Add("url", "missing: write the bundle endpoint of the trust domain, or its roots as bundle")
	case f != Federation{Name: f.Name, Bundle: f.Bundle}:
		p.Add("url", "missing: profile, endpoint_id, ca_pem and refresh have no effect without it")
	}
	return p.Err()
}

func (f Federation) validateEndpoint(p *Problems) {
	if u, err := url.Parse(f.URL); err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil {
		p.Add("url", "write an HTTPS URL without user and password, such as \"https://other.example.com:7400/v1/ca/bundle\"")
	}
	if d := f.Refresh.Std(); d != 0 && (d < time.Second || d > 24*time.Hour) {
		p.Add("refresh", "%s: write 1s to 24h", f.Refresh)
	}
	switch f.Profile {
	case ProfileWeb:
		if f.EndpointID != "" {
			p.Add("endpoint_id", "is for the profile %s: remove it", ProfileSPIFFE)
		}
		if f.CAPEM != "" {
			p.Under("ca_pem", checkPEM(f.CAPEM))
		}
	case ProfileSPIFFE:
		if f.CAPEM != "" {
			p.Add("ca_pem", "is for the profile %s: write the roots as bundle", ProfileWeb)
		}
		if domain := f.EndpointDomain(); domain == "" {
			p.Add("endpoint_id", "%q is no SPIFFE ID: write that of the endpoint; for meshd it is \"spiffe://%s/server/*\"", f.EndpointID, f.Name)
		} else if domain == f.Name && f.Bundle == "" {
			p.Add("bundle", "missing: the endpoint can't be verified without the present roots of %s", f.Name)
		}
	default:
		p.Add("profile", "%q is no profile: write %q or %q", f.Profile, ProfileWeb, ProfileSPIFFE)
	}
}
