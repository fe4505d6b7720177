package intentions_test

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

func allowMethods(methods ...string) []intentions.Rule {
	return []intentions.Rule{{Action: intentions.Allow, Methods: methods}}
}

func TestTemporaryAccess(t *testing.T) {
	start := time.Unix(1_800_000_000, 0)
	hour := func(n int) time.Time { return start.Add(time.Duration(n) * time.Hour) }
	api, web := catalog.Name{Namespace: "default", Name: "api"}, spiffe.Service("mesh.test", "default", "web")

	for _, row := range []struct {
		name string
		own  intentions.Intention
		// want lists the allowed methods at the start, and after one and two hours.
		want []string
	}{
		{
			name: "over a deny",
			own:  intentions.Intention{Action: intentions.Deny, Temporary: []intentions.Temporary{{Action: intentions.Allow, Expires: hour(1)}}},
			want: []string{"GET POST DELETE", "", ""},
		},
		{
			name: "several entries",
			own: intentions.Intention{Rules: allowMethods("GET"), Temporary: []intentions.Temporary{
				{Rules: allowMethods("GET", "POST", "DELETE"), Expires: hour(1)}, {Rules: allowMethods("GET", "POST"), Expires: hour(2)},
			}},
			want: []string{"GET POST DELETE", "GET POST", "GET"},
		},
		{
			name: "over an expiring intention",
			own: intentions.Intention{
				Rules: allowMethods("GET"), Expires: new(hour(2)), Temporary: []intentions.Temporary{{Rules: allowMethods("POST"), Expires: hour(1)}},
			},
			want: []string{"POST", "GET", "GET POST DELETE"},
		},
		{
			name: "outlasting the intention",
			own: intentions.Intention{
				Action: intentions.Deny, Expires: new(hour(1)), Temporary: []intentions.Temporary{{Rules: allowMethods("POST"), Expires: hour(2)}},
			},
			want: []string{"POST", "POST", "GET POST DELETE"},
		},
	} {
		t.Run(row.name, func(t *testing.T) {
			row.own.Source, row.own.Destination = "web", "api"

			policy, err := intentions.Compile("mesh.test", api, []intentions.Intention{row.own, {Source: "*", Destination: "api", Action: intentions.Allow}})
			if err != nil {
				t.Fatal(err)
			}
			if !policy.MayAllow(web) {
				t.Error("the caller's own proxy would deny the calls")
			}

			grants := policy.Grants("", start)[intentions.Class{TrustDomain: "mesh.test", Namespace: "default", Name: "web"}]

			for n, want := range row.want {
				var allowed []string
				for _, method := range []string{"GET", "POST", "DELETE"} {
					request := intentions.Request{Source: web, Destination: api, Now: hour(n), HTTP: &intentions.HTTPRequest{Method: method, Path: "/"}}
					if policy.Decide(request).Allowed {
						allowed = append(allowed, method)
					}
				}
				if got := strings.Join(allowed, " "); got != want {
					t.Errorf("after %d hours: allowed %q, want %q", n, got, want)
				}

				// Envoy is configured from the grants.
				var granted, deciders []intentions.Intention
				for _, g := range grants {
					if !hour(n).Before(g.From) && (g.Until.IsZero() || hour(n).Before(g.Until)) {
						granted = append(granted, g.By...)
					}
				}
				if want != "" {
					deciders = policy.Deciders(web, hour(n))
				}
				if diff := cmp.Diff(deciders, granted); diff != "" {
					t.Errorf("grants after %d hours: %s", n, diff)
				}
			}
		})
	}
}

func TestEnforcingEndsTemporaryAccess(t *testing.T) {
	i := intentions.Intention{
		Rules: allowMethods("GET"), Observe: &intentions.Trial{Action: intentions.Deny},
		Temporary: []intentions.Temporary{{Action: intentions.Allow, Expires: time.Unix(1_800_000_000, 0)}},
	}
	if next, _ := i.Observed(); len(next.Temporary) > 0 {
		t.Errorf("the observed deny would be overridden: %s", next.Summary())
	}
}

func TestValidateTemporary(t *testing.T) {
	end := time.Unix(1_800_000_000, 0)
	allow := intentions.Temporary{Action: intentions.Allow, Expires: end}

	for field, i := range map[string]intentions.Intention{
		"temporary":            {Mode: intentions.ModeObserve, Temporary: []intentions.Temporary{allow}},
		"temporary[0].action":  {Temporary: []intentions.Temporary{{Action: intentions.Deny, Expires: end}}},
		"temporary[0].expires": {Temporary: []intentions.Temporary{{Action: intentions.Allow}}},
		"temporary[1].expires": {Temporary: []intentions.Temporary{allow, allow}},
	} {
		i.Source, i.Destination, i.Action = "web", "api", intentions.Deny

		if problems := catalog.FieldErrors(i.Validate()); len(problems) != 1 || problems[0].Field != field {
			t.Errorf("got %v, want a problem with %s", problems, field)
		}
	}
}

func TestWidens(t *testing.T) {
	type terms = intentions.Intention

	allow, deny := terms{Action: intentions.Allow}, terms{Action: intentions.Deny}
	get, getPost := terms{Rules: allowMethods("GET")}, terms{Rules: allowMethods("GET", "POST")}
	guarded := terms{Rules: append([]intentions.Rule{{Action: intentions.Deny, PathPrefix: "/admin"}}, get.Rules...)}
	onePort := terms{Action: intentions.Allow, Ports: []string{"a"}}
	withToken := terms{Action: intentions.Allow, JWT: &intentions.JWTMatch{Provider: "sso"}}

	for _, pair := range [][2]terms{{deny, get}, {get, getPost}, {getPost, allow}, {guarded, get}, {onePort, allow}, {withToken, allow}} {
		narrow, wide := pair[0], pair[1]
		if !wide.Widens(narrow) || narrow.Widens(wide) || narrow.Widens(narrow) {
			t.Errorf("only %q should widen %q", wide.Summary(), narrow.Summary())
		}
	}
}
