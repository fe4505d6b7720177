package dataplane

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
)

func TestLimitOrigin(t *testing.T) {
	connections := func(n int) catalog.Limits { return catalog.Limits{Connections: n} }

	for name, test := range map[string]struct {
		policy   traffic.Limits
		upstream catalog.Limits
		reached  string
		want     flow.Limit
	}{
		"lower policy": {
			policy:   traffic.Limits{Limits: connections(2)},
			upstream: connections(100),
			reached:  capConnections,
			want:     flow.Limit{Origin: flow.LimitOfPolicy, Name: capConnections, Value: 2},
		},
		"lower upstream": {
			policy:   traffic.Limits{Limits: connections(100)},
			upstream: connections(2),
			reached:  capConnections,
			want:     flow.Limit{Origin: flow.LimitOfUpstream, Name: capConnections, Value: 2},
		},
		"nothing set": {
			policy:   traffic.Limits{},
			upstream: connections(2),
			reached:  capPending,
			want:     flow.Limit{Origin: flow.LimitByDefault, Name: capPending, Value: defaultLimit},
		},
		"per instance": {
			policy:   traffic.Limits{RequestsPerInstance: 3},
			upstream: catalog.Limits{Requests: 8},
			reached:  capPerInstance,
			want:     flow.Limit{Origin: flow.LimitOfPolicy, Name: capPerInstance, Value: 3},
		},
		"derived per instance": {
			policy:   traffic.Limits{},
			upstream: catalog.Limits{Requests: 8},
			reached:  capPerInstance,
			want:     flow.Limit{Origin: flow.LimitOfUpstream, Name: capRequests, Value: 8},
		},
	} {
		to := &destination{cluster: &proxy.Cluster{Limits: test.policy.Lower(test.upstream)}}
		to.cluster.Traffic.Settings.Limits = test.policy

		if got := limitOf(&limitError{to.describeLimit(test.reached)}, nil); got != test.want {
			t.Errorf("%s: got %+v, want %+v", name, got, test.want)
		}
	}

	if got := limitOf(link.ErrOverflow, nil); got.Origin != flow.LimitOfProxy {
		t.Errorf("a full dial queue is attributed to %+v", got)
	}
}
