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
