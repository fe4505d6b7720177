package acme

import (
	"strings"
	"testing"

	rfc8555 "github.com/mholt/acmez/v3/acme"
)

func TestADeactivatedAccountIsNamed(t *testing.T) {
	t.Parallel()

	denied := rfc8555.Problem{Type: rfc8555.ProblemTypeUnauthorized}
	challenge := rfc8555.Problem{Type: rfc8555.ProblemTypeUnauthorized, Resource: rfc8555.Authorization{}}

	for name, tt := range map[string]struct {
		err                error
		lookupDenied, want bool
	}{
		"deactivated":      {denied, true, true},
		"forbidden order":  {denied, false, false},
		"failed challenge": {challenge, true, false},
	} {
		s := session{lookupDenied: tt.lookupDenied}
		if got := describe(s.explainOrder(tt.err)); strings.Contains(got, "rename the issuer") != tt.want {
			t.Errorf("%s: got %q", name, got)
		}
	}
}
