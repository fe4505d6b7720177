package intentions_test

import (
	"testing"

	"github.com/meshd/meshd/intentions"
)

func TestWarningOfHostExpressions(t *testing.T) {
	for regex, want := range map[string]int{
		`Admin[.]test`: 1, `(a|Shop)\.test`: 1, `admin\.test\.`: 1,
		`(?i)Admin\.test`: 0, `[Aa]dmin\S*`: 0, `[a-zA-Z]+\.test\.?`: 0,
	} {
		i := intentions.Intention{Rules: []intentions.Rule{
			{Action: intentions.Deny, Headers: []intentions.HeaderMatch{{Name: "Host", Regex: regex}, {Name: "team", Regex: regex}}},
			{Action: intentions.Allow},
		}}
		if got := i.Warnings(); len(got) != want {
			t.Errorf("%s: got %q, want %d", regex, got, want)
		}
	}
}

func TestWarningOfHostTexts(t *testing.T) {
	for host, want := range map[string]int{
		"*.test": 1, "http://admin.test": 1, "a.test,b.test": 1, "[0:0::1]": 1, "admin.test:80": 1,
		"admin.test": 0, "Admin.test.": 0, "[::1]": 0,
	} {
		i := intentions.Intention{Rules: []intentions.Rule{
			{Action: intentions.Deny, Headers: []intentions.HeaderMatch{{Name: "Host", Exact: host}, {Name: "team", Exact: host}}},
			{Action: intentions.Allow, Headers: []intentions.HeaderMatch{{Name: "Host", Exact: "shop.test:80"}, {Name: "Host", Suffix: ".test:80"}}},
		}}
		if got := i.Warnings(); len(got) != want {
			t.Errorf("%s: got %q, want %d", host, got, want)
		}
	}
}
