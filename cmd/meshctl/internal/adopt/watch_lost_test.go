package adopt_test

import (
	"cmp"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

func (r *rig) setLost(caller string, connections uint64, idle time.Duration) {
	call := client.LostCall{DirectCall: callFrom(endpoint(caller, "a")), Blocked: connections > 0}
	call.Connections, call.Idle = connections, catalog.Duration(idle)

	r.edit(func() { r.discovery.Lost = []client.LostCall{call} })
}

func TestLostCallsCountAsFailures(t *testing.T) {
	t.Parallel()

	for title, tc := range map[string]struct {
		caller                    string
		before, after, succeeded  uint64
		idle                      time.Duration
		routed, denied, rollsBack bool
	}{
		"blocked":            {after: 5, rollsBack: true},
		"rare caller":        {after: 1, rollsBack: true},
		"retry, not fixed":   {before: 5, after: 9, rollsBack: true},
		"agent restarted":    {before: 50, after: 4, rollsBack: true},
		"retry, fixed":       {before: 5, after: 5},
		"reported late":      {after: 5, idle: time.Hour},
		"below threshold":    {after: 3, succeeded: 100},
		"denied":             {after: 5, denied: true},
		"unapproved":         {after: 5, caller: "cron"},
		"blocked beforehand": {before: 5, after: 9, routed: true},
	} {
		t.Run(title, func(t *testing.T) {
			t.Parallel()
			r := newRig(t)

			from, to := catalog.StageSeen, catalog.StageRouted
			if tc.routed {
				from, to = to, catalog.StageEnforced
			}

			r.run(0, "adopt db --yes --to "+string(from))
			r.edit(func() { r.after = traffic("web", flow.Counts{Requests: tc.succeeded}) })
			r.setLost("web", tc.before, 0)

			r.when("db is "+string(to), func() {
				r.setLost(cmp.Or(tc.caller, "web"), tc.after, tc.idle)
				if tc.denied {
					r.put(client.KindIntention, `{"source": "web", "destination": "db", "action": "deny"}`)
				}
			})

			command := "adopt db --yes --to " + string(to)
			if tc.rollsBack {
				r.run(3, command, "its own proxy", "meshctl check --node a")
				r.wantStage(from)
			} else {
				r.run(0, command)
				r.wantStage(to)
			}
		})
	}
}
