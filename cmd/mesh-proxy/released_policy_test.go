//go:build integration

package main_test

import (
	"path/filepath"
	"testing"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

// releasedReadsNoPolicyMoreOpenly feeds today's policies to a released program. It applies each, is not disturbed by what is observed,
// and denies what it doesn't know.
func releasedReadsNoPolicyMoreOpenly(t *testing.T, program []byte) {
	t.Helper()
	w := newWorld(t, echoApp(t))
	w.program = filepath.Join(w.dir, "mesh-proxy")
	check.NoError(t, check.WriteProgram(w.program, program))
	srv, _ := w.agent()
	w.proxy()
	one := func(source string, action intentions.Action, mode intentions.Mode) []intentions.Intention {
		return []intentions.Intention{{Source: source, Destination: "api", Action: action, Mode: mode}}
	}
	withToken := one("web", "allow", "")
	withToken[0].JWT = &intentions.JWTMatch{Provider: "sso", Audiences: []string{"api"}}
	for _, c := range []struct {
		what   string
		policy proxy.Policy
		passes bool
	}{
		{"an observed deny", proxy.Policy{Intentions: one("*", "allow", ""), Observed: one("web", "deny", "observe")}, true},
		{"a deny by label", proxy.Policy{
			Intentions: append(one("*", "allow", ""), one("label:lab", "deny", "")...), Facts: intentions.Facts{Labels: map[string][]string{"lab": {"web"}}},
		}, false},
		{"an observed allow", proxy.Policy{Observed: one("web", "allow", "observe")}, false},
		{"a token", proxy.Policy{Intentions: withToken}, false},
		{"an observed namespace", proxy.Policy{Facts: intentions.Facts{ObserveUntil: time.Now().Add(time.Hour)}}, true},
		{"a plain allow again", proxy.Policy{Intentions: one("web", "allow", "")}, true},
	} {
		c.policy.Service = w.plan.Policies[0].Service
		w.plan.Policies = []proxy.Policy{c.policy}
		w.plan.Position.Revision++
		check.NoError(t, srv.SetPlan("vm", w.plan))
		w.ready(srv)
		if _, err := w.talk(); (err == nil) != c.passes {
			t.Errorf("%s: %v, want it to pass: %v", c.what, err, c.passes)
		}
	}
}
