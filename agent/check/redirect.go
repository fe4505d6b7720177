package check

import (
	"cmp"
	"net/http"
	"net/netip"
	"net/url"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// maxRedirects is the number of redirects that one run of a check follows.
const maxRedirects = 10

// Redirects makes an HTTP check follow redirects, as Consul's checks do. Its TLS settings apply if
// a check of an http URL, which has none of its own, is redirected to an https URL.
type Redirects struct {
	TLSServerName string `json:"tls_server_name,omitempty"`
	TLSSkipVerify bool   `json:"tls_skip_verify,omitzero"`
}

// A Hop is one connection of a check that follows redirects.
type Hop struct {
	// From is the server that sent the redirect. It is the zero value for the check's own URL.
	From netip.AddrPort
	// To is the resolved address that the check is about to connect to.
	To netip.AddrPort
}

// dialerFor returns the dialer for one run of a check.
func (g *Group) dialerFor(instance string, e *entry) *dialer {
	g.mu.Lock()
	redirects, follows := g.instances[instance].Redirects[e.check.Name]
	g.mu.Unlock()

	d := g.dialer.in(e.network)
	if !follows {
		return d
	}

	d.redirects = &redirects
	if g.guardHop != nil {
		d.guard = func(hop Hop) error { return g.guardHop(instance, hop) }
	}

	return d
}

// httpRequest is a check's own request, or one that a redirect led to.
type httpRequest struct {
	method string
	url    *url.URL
	header http.Header
	body   string
	// foreign is set from the first request outside the check's origin. It stays set, so that
	// another origin can't direct the check's credentials to a path of its choice.
	foreign bool
}

func newHTTPRequest(c catalog.Check) (httpRequest, error) {
	target, err := url.Parse(c.HTTP)
	if err != nil {
		return httpRequest{}, err
	}

	header := http.Header{}
	for name, values := range c.Header {
		header[http.CanonicalHeaderKey(name)] = values
	}

	return httpRequest{method: c.Method, url: target, header: header, body: c.Body}, nil
}

// redirect returns the request that a response redirects to. ok is false if the response is final.
func (r httpRequest) redirect(resp httpResponse) (next httpRequest, ok bool) {
	location, err := url.Parse(resp.location)
	if err != nil || resp.location == "" {
		return next, false
	}

	next = r
	next.url = r.url.ResolveReference(location)
	next.foreign = r.foreign || originOf(next.url) != originOf(r.url)
	next.header = r.header.Clone()

	switch resp.code {
	case http.StatusMovedPermanently, http.StatusFound, http.StatusSeeOther:
		next.makeReadOnly()
	case http.StatusTemporaryRedirect, http.StatusPermanentRedirect:
	default:
		return next, false
	}

	if location.IsAbs() {
		next.header.Del("Host")
	}

	if next.foreign {
		next.header = http.Header{}
		next.makeReadOnly()
	}

	return next, true
}

// makeReadOnly drops the body, and replaces any method but HEAD with GET.
func (r *httpRequest) makeReadOnly() {
	r.body = ""

	if r.method != http.MethodHead {
		r.method = http.MethodGet
	}
}

// origin is the origin of a URL, as defined in RFC 6454.
type origin struct{ scheme, host, port string }

func originOf(u *url.URL) origin {
	defaultPort := "80"
	if u.Scheme == "https" {
		defaultPort = "443"
	}

	return origin{scheme: u.Scheme, host: strings.ToLower(u.Hostname()), port: cmp.Or(u.Port(), defaultPort)}
}

// redacted returns a redirect's target without the parts that may contain secrets.
func redacted(u url.URL) string {
	u.User = nil
	u.Fragment = ""

	return withoutQuery(u.String())
}
