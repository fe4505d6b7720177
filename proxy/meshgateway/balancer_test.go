package meshgateway_test

import (
	"net"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A standby gateway has never had a link, and the load balancer sends it none until it notices that the active one has left.
func TestStandbyWaitsForLinksAfterTakeover(t *testing.T) {
	t.Parallel()

	a, b := pairSites(t, func(link net.Conn, address string) { relay(link, address, 0) })
	via := &a.plan.Peers[0]
	standby := via.Gateways[0]

	via.Gateways = []string{standby, "active:7444"}
	a.apply()
	check.Eventually(t, "the standby reports that it has no link", func() bool { return len(a.Outages()) > 0 })

	via.Gateways = []string{standby}
	a.apply()

	web := check.Must(a.leaf(a.id("web")))
	result := make(chan error, 1)
	go func() {
		_, err := a.call(t.Context(), web, exportedName, exportedName)
		result <- err
	}()

	check.Eventually(t, "the call is waiting", func() bool { return meshgateway.Waiting(a.Gateway, *via) == 1 })
	b.apply()
	check.NoError(t, <-result)
}

// A gateway without an idle link sends a caller to the next gateway. If that one fails, the caller returns and waits.
func TestCallerTriesAnotherGatewayBeforeWaiting(t *testing.T) {
	t.Parallel()

	a, b := pairSites(t, func(link net.Conn, address string) { relay(link, address, 0) })
	via := &a.plan.Peers[0]
	gateway := via.Gateways[0]

	// Both addresses behave alike, because callers shuffle them: the second connection fails, and only then do links arrive.
	var connections atomic.Int32
	forward := func(conn *sock.Conn) {
		if connections.Add(1) == 2 {
			b.apply()
			return
		}

		relay(conn, gateway, 0)
	}

	via.Gateways = []string{serve(t, forward), serve(t, forward)}
	a.apply()

	_, err := a.call(t.Context(), check.Must(a.leaf(a.id("web"))), exportedName, exportedName)
	check.NoError(t, err)
}
