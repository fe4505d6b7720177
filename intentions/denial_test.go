package intentions_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/intentions"
)

func TestDenialsNameTheCauseButNotTheIntention(t *testing.T) {
	t.Parallel()

	temporary := deny("web", "api")
	temporary.Expires = new(base.Add(time.Hour))

	for want, intention := range map[string]intentions.Intention{
		"no intention allows web to call api":                  allow("cron", "api"),
		"an intention explicitly denies calls from web to api": deny("*", "*"),
		"explicitly denies calls from web to api until 2":      temporary,
		"has only deny rules":                                  rules(intentions.Rule{Action: intentions.Deny, Path: "/a"}),
	} {
		intention.Reason = "INC-42"
		policy, call := compile(t, intention), httpRequest("GET", "/", nil)
		atCaller, atDestination := policy.WhyDenied(call.Source), policy.Decide(call).Detail()

		if !strings.Contains(atCaller, want) {
			t.Errorf("got %q, want %q", atCaller, want)
		}
		if strings.Contains(atDestination, "explicitly") != (intention.Action == intentions.Deny) {
			t.Errorf("%s: the destination says %q", want, atDestination)
		}
		if both := atCaller + atDestination; strings.Contains(both, intention.Reason) || strings.ContainsAny(both, "*→") {
			t.Errorf("%q reveals the intention", both)
		}
	}
}
