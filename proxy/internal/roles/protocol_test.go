package roles_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/proxy/internal/roles"
)

func FuzzReadClaim(f *testing.F) {
	f.Add(`{"node":"a","instance":"db","role":"primary","rank":2}` + "\n")
	f.Add(`{"role":"primary","rank":4}` + "\n")
	f.Add(`{"role":"a,b","rank":1}` + "\n")
	f.Add(`{"rank":1,"node":"` + strings.Repeat("a", 5000) + `"}` + "\n")

	f.Fuzz(func(t *testing.T, response string) {
		claim, err := roles.ReadClaim(strings.NewReader(response))
		if err != nil {
			return
		}

		if claim.Rank < roles.Frozen || claim.Rank > roles.Confirmed || strings.Contains(claim.Role, ",") || len(claim.Node) > 4096 {
			t.Errorf("accepted %+v", claim)
		}
	})
}
