package tally_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

func TestWaitingRequestsHaveARow(t *testing.T) {
	inbound := flow.WaitingGroup{
		Direction: flow.Inbound, Call: flow.Call{Method: "GET", Path: "/a"}, Waiting: flow.Waiting{Count: 3, Overdue: 3, Stuck: 3}, Known: 3,
	}
	outbound := inbound
	outbound.Direction = flow.Outbound

	for _, by := range []flow.View{flow.ByEdge, flow.ByService, flow.ByInstance, flow.ByCall, flow.ByEndpoint} {
		got := tally.Ask(flow.Window{By: by}, time.Now()).Report(tally.Table{}, inbound, outbound).Flows
		if len(got) != 1 || got[0].Waiting != inbound.Waiting || got[0].Verdict != flow.Bad {
			t.Fatalf("by %s: got %+v", by, got)
		}

		if revealed := got[0].Path != ""; revealed != (flow.Window{By: by}).RevealsEndpoints() {
			t.Errorf("by %s: the path is %q", by, got[0].Path)
		}
	}
}
