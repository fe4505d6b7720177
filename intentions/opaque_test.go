package intentions_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
)

func TestOpaque(t *testing.T) {
	for want, paths := range map[bool]string{
		true:  "/caf%e9 /%C0b /a%0Ab /%7f /a%252Fb /%2541 /%E9/../a%2Fb /%E0%A4%85%FF",
		false: "/a /%C3%A9 /%2520 %E9 /%5C /%E9%5c /%E9%00 /%c0%af /%E0%80%AF /%f0%80%80%af /%E9/..;x /%E9% /%%250 /%E9# /\xe9",
	} {
		for path := range strings.FieldsSeq(paths) {
			if intentions.Opaque(path) != want {
				t.Errorf("Opaque(%q) is not %t", path, want)
			}
		}
	}
}

func TestOpaquePathNeedsRulesWithoutPaths(t *testing.T) {
	r := httpRequest("GET", intentions.OpaquePath, nil)
	for _, tt := range []struct {
		first   intentions.Rule
		allowed bool
	}{
		{intentions.Rule{Action: intentions.Deny, Methods: []string{"PUT"}}, true},
		{intentions.Rule{Action: intentions.Allow, PathPrefix: "/"}, true},
		{intentions.Rule{Action: intentions.Deny, PathPrefix: "/"}, false},
		{intentions.Rule{Action: intentions.Deny, PathPrefix: "/admin"}, false},
		{intentions.Rule{Action: intentions.Deny, Path: "/"}, false},
		{intentions.Rule{Action: intentions.Deny, Methods: []string{"GET"}, Path: "/jobs"}, false},
		{intentions.Rule{Action: intentions.Allow, Methods: []string{"POST"}, Path: "/jobs"}, true},
		{intentions.Rule{Action: intentions.Allow, PathRegex: "/."}, false},
	} {
		p, err := intentions.Compile(r.Source.TrustDomain, r.Destination, []intentions.Intention{{
			Source: r.Source.Name, Destination: r.Destination.Short(), Rules: []intentions.Rule{tt.first, {Action: intentions.Allow}},
		}})
		if d := p.Decide(r); err != nil || d.Allowed != tt.allowed {
			t.Errorf("%+v: %+v, %v", tt.first, d, err)
		}
	}
}
