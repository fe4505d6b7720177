package notify

import (
	"testing"

	"github.com/meshd/meshd/server/client"
)

func TestOnlyFixedAlertsAreCalledResolved(t *testing.T) {
	for reason, want := range map[string]string{
		"":                    "RESOLVED calls fail",
		client.EndNoTraffic:   "ENDED calls fail (traffic stopped)",
		client.EndUnconfirmed: "ENDED calls fail (recovery not confirmed)",
	} {
		notice := client.Notice{TrustDomain: "mesh.test", Resolved: []client.Alert{{Summary: "calls fail", EndReason: reason}}}
		if got := textOf(notice); got != "mesh.test\n"+want {
			t.Errorf("end reason %q: got %q, want %q", reason, got, want)
		}
	}
}
