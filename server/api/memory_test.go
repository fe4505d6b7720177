package api_test

import (
	"context"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flows"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

// remembered is a memory with a stand-in for the hosts. One has seen 1 call into the shop, 10
// out of it and 100 elsewhere, and another one does not answer.
func remembered(st *state.State) *flows.Memory {
	cart, web, bank := spiffe.Service(trustDomain, "shop", "cart"), spiffe.Service(trustDomain, "default", "web"), spiffe.Service(trustDomain, "default", "bank")
	return flows.New(flows.Config{
		State: st, TrustDomain: trustDomain, Record: func(client.TimelineEvent) {},
		Recall: func(_ context.Context, q tally.Question) (rpc.Recalled, error) {
			got := rpc.Recalled{Table: tally.Table{}, Answered: map[string]tally.Remark{"vm-a": {}}, Failed: map[string]string{"vm-b": "no answer"}}
			selected, err := q.Selector()
			for n, sides := range map[uint64][2]spiffe.ID{1: {web, cart}, 10: {cart, bank}, 100: {web, bank}} {
				for _, side := range []tally.Side{tally.Received, tally.Attempt} {
					k := tally.Key{Side: side, Decision: flow.Passed, Class: 2, Call: flow.Call{Source: sides[0], Destination: sides[1], Port: "http", Method: "GET", Path: "/"}}
					v := tally.Value{Counts: flow.Counts{Requests: n}, First: q.Now.Unix(), Last: q.Now.Unix()}
					if err == nil && selected(&k, &v) {
						got.Table.Add(&k, &v)
					}
				}
			}
			return got, err
		},
	})
}
