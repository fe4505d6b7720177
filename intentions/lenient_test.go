package intentions_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOnlyDenyRulesMatchLeniently(t *testing.T) {
	t.Parallel()

	tests := []struct {
		rule string
		// Each is a list of requests: those that both actions match, that only a deny matches, and that neither matches.
		both, denyOnly, neither string
	}{
		{"* /admin*", "GET /admin, GET /admins", "GET /Admin/users, GET /%41dmin, GET /ADMIN;x, GET /adm%C4%B1n", "GET /adm"},
		{"* /admin/*", "GET /admin/", "GET /admin, GET /ADMIN/x, GET /Admin", "GET /admins"},
		{"* /shutdown", "POST /shutdown", "POST /shutdown/, POST /Shutdown//, POST /shutdown/;x", "POST /shutdown/x, POST /shutdowns"},
		{"* /Jobs/", "GET /Jobs/", "GET /jobs, GET /jobs/", "GET /jobs/1"},
		{"* /", "GET /", "GET /;x", "GET /a"},
		{"* /caf%C3%A9", "GET /caf%C3%A9", "GET /CAF%C3%89/", "GET /cafe"},
		{"* /a;b", "GET /a;b", "GET /A;B/", "GET /a"},
		{"GET /export", "GET /export", "HEAD /export, get /export, Head /Export", "POST /export, OPTIONS /export"},
		{"HEAD,DELETE *", "HEAD /", "delete /", "GET /"},
		{"* ~/Users/[0-9]+", "GET /Users/7", "GET /users/7, GET /USERS/7/", "GET /users/x"},
		{"* ~^/[a-z]+/stop$", "GET /a/stop", "GET /A/Stop/", "GET /7/stop"},
		{"* ~/(a|b)x", "GET /ax", "GET /BX", "GET /cx"},
		{"* ~.*[A-Z].*", "GET /A", "", "GET /a"},
		{"* ~/[^a-z]", "GET /A, GET /7", "GET /7/", "GET /a"},
		{"* ~.*/", "GET /a/", "", "GET /a"},
	}

	for _, tt := range tests {
		allow := compile(t, rules(check.Must(intentions.ParseHTTPRule(intentions.Allow, tt.rule))))
		deny := compile(t, rules(check.Must(intentions.ParseHTTPRule(intentions.Deny, tt.rule)), intentions.Rule{Action: intentions.Allow}))

		expect := func(requests string, allowMatches, denyMatches bool) {
			for request := range strings.SplitSeq(requests, ", ") {
				method, path, ok := strings.Cut(request, " ")
				if !ok {
					continue
				}

				r := check.Must(asked(t, method, path))
				if got := allow.Decide(r).Allowed; got != allowMatches {
					t.Errorf("allow %s, %s: matched = %t", tt.rule, request, got)
				}

				explanation := deny.Explain(r)
				if got := !explanation.Decision.Allowed; got != denyMatches {
					t.Errorf("deny %s, %s: matched = %t", tt.rule, request, got)
				}
				if explained := strings.Contains(explanation.String(), "a deny rule ignores"); explained != (denyMatches && !allowMatches) {
					t.Errorf("deny %s, %s: the explanation is %q", tt.rule, request, explanation)
				}
			}
		}

		expect(tt.both, true, true)
		expect(tt.denyOnly, false, true)
		expect(tt.neither, false, false)
	}
}

func TestRuleBehindALenientDenyIsUnreachable(t *testing.T) {
	t.Parallel()

	deny := intentions.Rule{Action: intentions.Deny, Methods: []string{"GET"}, PathPrefix: "/admin/"}
	allow := intentions.Rule{Action: intentions.Allow, Methods: []string{"HEAD"}, Path: "/Admin"}

	if warnings := rules(deny, allow).Warnings(); len(warnings) != 1 || !strings.Contains(warnings[0], "is never reached") {
		t.Errorf("got the warnings %q", warnings)
	}
}
