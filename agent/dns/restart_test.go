package dns_test

import (
	"testing"
	"time"

	wire "github.com/miekg/dns"

	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/tests/testutil/check"
)

// holdQueries sends count queries that the recursor holds. finish releases them, and checks that all of them resolve.
func holdQueries(t *testing.T, count int) (h *host, finish func()) {
	t.Helper()

	release := make(chan struct{})
	n := newNetwork(t)
	n.recursor("10.0.0.2", func(w wire.ResponseWriter, q *wire.Msg) {
		<-release
		resolves(2)(w, q)
	})
	h = startWith(t, dns.Config{Recursors: []string{"10.0.0.2"}}, dns.Host{}, dns.Place{Container: true, Dial: n.dial})

	conn := check.Must(wire.Dial("udp", h.address))
	t.Cleanup(func() { _ = conn.Close() })
	check.NoError(t, conn.SetDeadline(time.Now().Add(check.Timeout)))

	for range count {
		check.NoError(t, conn.WriteMsg(query("www.example A")))
	}
	h.expect(t, map[string]string{"api.virtual.mesh A": "240.0.0.1"}) // so the earlier queries have been read

	return h, func() {
		close(release)

		for range count {
			if got := describe(check.Must(conn.ReadMsg())); got != "192.0.2.2" {
				t.Fatalf("got %s", got)
			}
		}
	}
}

func TestBurstAboveTheLimitIsQueued(t *testing.T) {
	t.Parallel()

	_, finish := holdQueries(t, 140)
	finish()
}

func TestStopFinishesForwardedQueries(t *testing.T) {
	t.Parallel()

	h, finish := holdQueries(t, 1)
	h.stop()
	finish()
}

func TestQueryWaitsForTheFirstConnection(t *testing.T) {
	t.Parallel()

	h := startWith(t, dns.Config{}, dns.Host{Started: time.Now()}, dns.Place{})
	go func() {
		all := mesh(0)
		all[view.Instances(<-h.used)] = service(1)
		h.set(all)
	}()

	h.expect(t, map[string]string{"unused.service.mesh A": "10.0.0.1"})
}
