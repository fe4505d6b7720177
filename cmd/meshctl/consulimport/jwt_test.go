package consulimport_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/interop/consultest"
)

func TestJWT(t *testing.T) {
	t.Parallel()
	const (
		demand = `"JWT": {"Providers": [{"Name": "Okta_EU", "VerifyClaims": [{"Path": ["perms", "role"], "Value": "admin"}]}]}`
		whole  = demand + `, "Sources": [{"Name": "web", "Action": "allow"}]`
		part   = `"Sources": [{"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/admin"}, ` + demand + `}, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}]`
		token  = `JWT from okta-eu for shop, perms.role exact "admin"`
	)
	for _, c := range []struct{ provider, entry, want, differ string }{
		{"", whole, "with a " + token + ": allow", ""},
		{"", part, "allow * /admin* [" + token + "]; deny * /admin*; allow * /*; else deny", "web api"},
		{`"Forwarding": {"HeaderName": "user"},`, whole, "deny", "web api"},
		{`"Locations": [{"Cookie": {"Name": "t"}}],`, whole, "deny", "web api"},
		{`"Algorithms": ["RS256"],`, whole, "deny", "web api"},
		{"", strings.Replace(whole, "VerifyClaims", "VerifyClaim", 1), "deny", "web api"},
	} {
		_, result, err := sample("deny", `{"Kind": "service-intentions", "Name": "api", `+c.entry+`}{"Kind": "jwt-provider", "Name": "Okta_EU", `+c.provider+
			`"Issuer": "okta", "Audiences": ["shop"], "JSONWebKeySet": {"Remote": {"URI": "https://sso.example.com/keys", "CacheDuration": "30m"}}}`).Import(t)
		consultest.Check(t, err)
		got := ""
		for _, r := range result.Resources {
			if i, ok := r.Value.(intentions.Intention); ok {
				got += i.Summary()
			}
		}
		if files, differ := output(t, result); got != c.want || differ != c.differ || strings.Contains(got, "JWT") && !strings.Contains(string(files), "kind: jwt_provider") {
			t.Errorf("%s %s\ngot %q, want %q; %q differ\n%s", c.provider, c.entry, got, c.want, differ, files)
		}
	}
}
