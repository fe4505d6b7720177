package envoylimits_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/envoylimits"
)

func TestConvert(t *testing.T) {
	t.Parallel()

	type limits = catalog.Limits

	for _, row := range []struct {
		protocol    catalog.Protocol
		envoy, want limits
		queues      bool
	}{
		{catalog.ProtocolHTTP, limits{}, limits{}, false},
		{catalog.ProtocolHTTP, limits{Connections: 2, Pending: 100}, limits{Requests: 102}, true},
		{catalog.ProtocolHTTP, limits{Connections: 2}, limits{Requests: 1026}, true},
		{catalog.ProtocolHTTP, limits{Connections: 3, Pending: 4, Requests: 3}, limits{Requests: 7}, true},
		{catalog.ProtocolHTTP, limits{Connections: 3, Pending: 4, Requests: 2}, limits{Requests: 2}, false},
		{catalog.ProtocolHTTP, limits{Connections: 2000}, limits{Requests: 1024}, false},
		{catalog.ProtocolHTTP, limits{Pending: 1}, limits{Requests: 1025}, false},
		{catalog.ProtocolHTTP, limits{Requests: 5}, limits{Requests: 5}, false},
		{catalog.ProtocolHTTP, limits{Connections: 2, Pending: 1_000_000}, limits{Requests: 1_000_000}, true},
		{catalog.ProtocolGRPC, limits{Connections: 2, Pending: 3, Requests: 9}, limits{Requests: 9}, false},
		{catalog.ProtocolHTTP2, limits{Connections: 2}, limits{}, false},
		{catalog.ProtocolTCP, limits{Connections: 2, Pending: 3}, limits{Connections: 2, Pending: 3}, false},
	} {
		got := envoylimits.Convert(row.envoy, row.protocol)
		again := envoylimits.Convert(got, row.protocol)
		queues := envoylimits.QueuesRequests(row.envoy, row.protocol)

		if got != row.want || again != got || queues != row.queues {
			t.Errorf("%+v: got %+v, then %+v, and queues = %t", row, got, again, queues)
		}
	}
}
