package intentions_test

import (
	"net/url"
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
)

func TestOpaque(t *testing.T) {
	for want, paths := range map[bool]string{
		true:  "/caf%e9 /%C0b /a%0Ab /%7f /a%252Fb /%2541 /%E9/../a%2Fb /%E0%A4%85%FF",
		false: "/a /%C3%A9 /%2520 %E9 /%E9%00 /%c0%af /%E0%80%AF /%f0%80%80%af /%E9/..;x /%E9% /%%250 /%E9# /\xe9",
	} {
		for path := range strings.FieldsSeq(paths) {
			if intentions.Opaque(path) != want {
				t.Errorf("Opaque(%q) is not %t", path, want)
			}
		}
	}
}

func TestEncodedBackslashIsOpaque(t *testing.T) {
	const accepted = "/users/CORP%5Cjdoe /%5c /%E9%5c /%5C%5Chost%5Cshare /a%5C.git /Inc.%5CJ.%20Doe /a..b%5Cc " +
		"/a%5Cb%2Fc /a%5Cb%252Fc /a%5C100%25 /a%5Cb;v=1"
	for path := range strings.FieldsSeq(accepted) {
		first, readings, err := intentions.ReadAnyPath(path)
		if first != intentions.OpaquePath || readings != nil || err != nil {
			t.Errorf("ReadAnyPath(%q) = %q, %v, %v; want an opaque path without readings", path, first, readings, err)
		}
	}

	rejected := strings.Fields(`/a\b /a%5Cb\c %5Ca /a%5C%00 /a%5C%c0%ae /a%5C% /%%5C /C:..%5Ca /a;b=..%5Cc /a%5C..%3F`)
	separators := strings.Fields("/ %2F %5C %5c %255C %252f")
	for dots := range strings.FieldsSeq(". .. ... %2e %2E%2e .%2e %252e%25252E %25%32%65 ..%20 .%09. ..;x .;x .%3Bx") {
		rejected = append(rejected, "/"+dots+"%5C", "/%5c"+dots)
		for _, before := range separators {
			for _, after := range separators {
				rejected = append(rejected, "/a%5Cb"+before+dots+after+"c")
			}
		}
	}
	for _, path := range rejected {
		if _, _, err := intentions.ReadAnyPath(path); err == nil {
			t.Errorf("ReadAnyPath(%q) succeeded", path)
		}
	}
}

func FuzzEncodedBackslash(f *testing.F) {
	f.Add("users/CORP", "jdoe")
	f.Add("a/%252e.", "b")
	f.Add("a", ".%2e;x")
	f.Fuzz(func(t *testing.T, before, after string) {
		path := "/" + before + "%5C" + after
		first, readings, err := intentions.ReadAnyPath(path)
		if err != nil {
			return
		}
		if first != intentions.OpaquePath || readings != nil {
			t.Fatalf("rules would be matched against %q", path)
		}
		for seen, layers := path, 0; err == nil && layers < 4; layers++ {
			for segment := range strings.SplitSeq(strings.ReplaceAll(seen, `\`, "/"), "/") {
				if name, _, _ := strings.Cut(segment, ";"); name == "." || name == ".." {
					t.Fatalf("%q is accepted, but an application reads it as %q", path, seen)
				}
			}
			seen, err = url.PathUnescape(seen)
		}
	})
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
