package consulimport

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
)

// jwtProviders translates the JWT providers that the mesh supports. It records their audiences, which the mesh sets on intentions.
func (t *translator) jwtProviders() {
	t.audiences = map[string][]string{}
	for _, name := range sortedNames(t.entries[api.JWTProvider]) {
		o := t.entries[api.JWTProvider][name]
		audiences := o.Texts("Audiences")
		p, err := readProvider(o, name.Name)
		if err != nil {
			o.Drop("", "%s: %s", api.JWTProvider, oneLine(err.Error()))
			continue
		}
		if len(audiences) == 0 {
			audiences = []string{"*"}
		}
		o.Change("", "tokens must have an expiration time, are read only from the %s header, and are forwarded to the application", p.WithDefaults().Header)
		t.audiences[name.Name] = audiences
		t.emit("jwt_provider", name, p)
	}
}

func readProvider(o consul.Object, name string) (intentions.JWTProvider, error) {
	const consulSkew = 30 // seconds
	keys := o.Object("JSONWebKeySet")
	local, remote := keys.Object("Local"), keys.Object("Remote")
	o.Skip("CacheConfig", "Meta", "Namespace")
	remote.Skip("RequestTimeoutMs", "CacheDuration", "FetchAsynchronously", "RetryPolicy", "UseSNI")
	cluster := remote.Object("JWKSCluster")
	cluster.Skip("DiscoveryType", "ConnectTimeout")
	inline, err := base64.StdEncoding.DecodeString(local.Text("JWKS"))
	p := intentions.JWTProvider{
		Name: name, Issuer: o.Text("Issuer"), JWKS: string(inline), JWKSURL: remote.Text("URI"),
		CAPEM:     cluster.Object("TLSCertificates").Object("TrustedCA").Text("InlineString"),
		ClockSkew: new(catalog.Duration(time.Duration(cmp.Or(o.Int("ClockSkewSeconds"), consulSkew)) * time.Second)),
	}
	for n, location := range o.Objects("Locations") {
		header := location.Object("Header")
		header.Skip("Forward")
		p.Header = strings.ToLower(header.Text("Name"))
		if prefix := strings.TrimSpace(header.Text("ValuePrefix")); n > 0 || p.Header == "" || prefix != "" && prefix != "Bearer" {
			return p, errors.New("the mesh reads tokens from a single header, with either no prefix or the Bearer prefix")
		}
	}
	switch unknown := o.Unread(); {
	case err != nil:
		return p, fmt.Errorf("JWKS: %w", err)
	case o.Has("Forwarding"):
		return p, errors.New("the mesh does not set the Forwarding header, so callers could spoof it: have the application read the token instead")
	case len(unknown) > 0:
		return p, fmt.Errorf("%s can't be translated", strings.Join(unknown, ", "))
	}
	return p, p.Validate()
}

// tokens returns the alternative conditions in o's JWT field, one of which must match. It returns nil unless the mesh supports all of them.
func (t *translator) tokens(o consul.Object) (all []*intentions.JWTMatch) {
	demand := o.Anew().Object("JWT")
	for _, provider := range demand.Objects("Providers") {
		m := &intentions.JWTMatch{Provider: t.label(api.JWTProvider, provider.Text("Name"))}
		if m.Audiences = t.audiences[m.Provider]; m.Audiences == nil {
			return nil
		}
		for _, claim := range provider.Objects("VerifyClaims") {
			m.Claims = append(m.Claims, intentions.ClaimMatch{Name: strings.Join(claim.Texts("Path"), "."), Exact: claim.Text("Value")})
			o.Differ("JWT", consul.Difference{
				Kind: "jwt-claim", Text: "a claim also matches if it is a list or scope that contains the value",
				Remedy: "check that the provider issues this claim as a single value, or that such tokens should be allowed",
				Unsafe: true,
			})
		}
		all = append(all, m)
	}
	if len(demand.Unread()) > 0 || demand.Err() != nil {
		return nil
	}
	return all
}

// meshVerdict returns a policy's decision for a request, including whether it requires a token.
func meshVerdict(policy *intentions.Policy, r intentions.Request) string {
	d := policy.Decide(r)
	switch {
	case d.Allowed:
		return Allow
	case d.Reason == intentions.ReasonNotHTTP && len(policy.Explain(r).Intention.Rules) == 0:
		return AllowWithJWT // the connection stands for all its requests
	case d.ByToken:
		if r.HTTP.AnyToken = true; policy.Decide(r).Allowed {
			return AllowWithJWT
		}
	}
	return Deny
}
