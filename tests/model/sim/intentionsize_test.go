package sim_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

// largeIntention returns an intention of about 100 KiB that every host receives.
func largeIntention(index int) client.Resource {
	rule := intentions.Rule{Action: intentions.Allow, Path: "/" + strings.Repeat("a", 2020)}

	return resource(client.KindIntention, intentions.Intention{
		Source: fmt.Sprint("bulk-", index), Destination: "default/*", Rules: slices.Repeat([]intentions.Rule{rule}, 50),
	})
}

// The servers must stop the growth of intentions at a size where hosts still apply a deny.
func TestIntentionsFitTheirHosts(t *testing.T) {
	t.Parallel()

	const fitting = 40 // just under the limit for a wildcard

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, 2)

		// The hosts then have to accept everything in one update.
		for _, member := range w.members() {
			member.StopAgent()
		}

		for i := range fitting {
			w.apply(largeIntention(i))
		}

		for _, server := range w.Servers {
			_, err := server.API.Apply(w.Context(), client.ApplyRequest{Resources: []client.Resource{largeIntention(fitting)}})
			if client.CodeOf(err) != client.CodeConflict {
				t.Fatalf("growing past the limit through %s: %v, want a conflict", server, err)
			}
		}

		w.converge()

		if !w.confirmDeny(webToAPI, w.deny(webToAPI)) {
			t.Error("the hosts didn't apply a deny")
		}

		check.NoError(t, sim.Await(settleTime, w.checkPlans))
	})
}
