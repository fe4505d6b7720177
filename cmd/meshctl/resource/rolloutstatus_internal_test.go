package resource

import (
	"testing"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/client"
)

func TestOnlyUnguardedErrorsMakeTheGuardLimitAFailure(t *testing.T) {
	good := []traffic.Verdict{{Verdict: client.VerdictGood}}
	bad := []traffic.Verdict{{Verdict: client.VerdictBad}}

	for name, tt := range map[string]struct {
		status      traffic.RolloutStatus
		wantFailure bool
	}{
		"unguarded errors": {traffic.RolloutStatus{State: traffic.Running, Verdict: client.VerdictBad, Guards: good}, true},
		"healthy":          {traffic.RolloutStatus{State: traffic.Running, Verdict: client.VerdictGood, Guards: good}, false},
		"bad guard":        {traffic.RolloutStatus{State: traffic.Held, Verdict: client.VerdictBad, Guards: bad}, false},
		"manual rollback":  {traffic.RolloutStatus{State: traffic.Returned, Verdict: client.VerdictBad, Guards: good}, false},
	} {
		tt.status.GuardLimit = "a limit"

		facts := rolloutItem{RolloutStatus: tt.status}.facts()
		limit := facts[len(facts)-1]

		if (limit.Mark == client.FactFail) != tt.wantFailure {
			t.Errorf("%s: got %+v, want failure = %t", name, limit, tt.wantFailure)
		}
	}
}
