package dataplane_test

import (
	"context"
	"encoding/json"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

// moveCallerToPeer replaces the caller's host with one in the peer mesh "east".
func (m *routed) moveCallerToPeer() {
	const domain = "east.example.com"

	east := newAuthority(m.t, domain)
	bundle := m.ca.bundle(m.t).Merge(east.bundle(m.t))
	web := spiffe.Service(domain, catalog.DefaultNamespace, "web")

	m.b.plan.Bundle = bundle
	m.b.plan.Peers = []proxy.Peer{{Name: "east", TrustDomain: domain, Gateway: service("mesh-gateway")}}
	m.b.plan.Policies[0].Facts.Peers = map[string]intentions.Peer{"east": {TrustDomain: domain, Exported: true}}
	m.intend(&intentions.Intention{Source: "east:web", Destination: "api", Action: intentions.Allow})
	m.b.apply()

	listener, cluster := m.a.plan.Listeners[0], m.a.plan.Clusters[0]
	m.a = newHost(m.t, dataplane.Limits{})
	m.upstream = m.a.socket(listener.Name)
	listener.Address, listener.Source = m.upstream, web
	cluster.Traffic.Source = flow.Service(web)

	m.a.keys = []*ca.Leaf{east.leaf(m.t, web, time.Hour)}
	m.a.plan = proxy.Config{
		Position: m.b.plan.Position, TrustDomain: domain, Bundle: bundle, Listeners: []proxy.Listener{listener}, Clusters: []proxy.Cluster{cluster},
		Peers: []proxy.Peer{{Name: "west", TrustDomain: trustDomain, Gateway: spiffe.Service(domain, catalog.DefaultNamespace, "mesh-gateway")}},
	}
	m.a.apply()
}

// awaitPeerAttempts waits until the destination has ended a number of requests, and returns the attempts that it counted, by status class.
func (m *routed) awaitPeerAttempts(requests float64) map[uint8]int {
	m.t.Helper()

	check.Eventually(m.t, "the destination has ended the requests", func() bool { return m.b.metric("mesh_requests_total") >= requests })

	attempts := map[uint8]int{}
	pull := flow.Query{Want: flow.Batches, Detail: new(tally.Detail(tally.Pull{Open: true}))}
	check.NoError(m.t, m.b.plane.Watch(m.t.Context(), pull, func(a flow.Answer) error {
		var batch tally.Batch
		check.NoError(m.t, json.Unmarshal(a.Detail, &batch))

		return tally.Scan(batch.Table, func(k *tally.Key, v *tally.Value) {
			if k.IsFromPeer() {
				attempts[k.Class] += int(v.Requests)
			}
		})
	}))

	return attempts
}

// A broken link between the sites ends requests in the same way as a client that gives up.
func TestAbandonedPeerRequestIsNoFailure(t *testing.T) { //nolint:tparallel // the subtests call it in the callback
	t.Parallel()

	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		t.Parallel()

		ctx, abandon := context.WithCancel(t.Context())
		defer abandon()

		var polls atomic.Int32

		m := p.mesh(t, "", func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/poll" {
				polls.Add(1)
				abandon()
				hangs(w, r)
			}
		})
		m.moveCallerToPeer()
		m.do("GET /", nil).want(t, 200, "")

		if response, err := m.client.Do(l7test.NewRequest(t, "GET", "http://"+m.upstream+"/poll", nil).WithContext(ctx)); err == nil {
			_ = response.Body.Close()
			t.Fatalf("got status %d, want no response", response.StatusCode)
		}

		if got := m.awaitPeerAttempts(2); len(got) != 1 || got[2] != 1 {
			t.Errorf("attempts by status class: got %v, want only one success", got)
		}

		// Giving up on a reused connection isn't the same as losing it, after which the proxy would send the request again.
		if got := polls.Load(); got != 1 {
			t.Errorf("the application received the abandoned request %d times", got)
		}
	})
}

func TestPeerRequestThatTheApplicationDropsIsAFailure(t *testing.T) { //nolint:tparallel // the subtests call it in the callback
	t.Parallel()

	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		t.Parallel()

		m := p.mesh(t, "", func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
		m.moveCallerToPeer()
		m.do("POST /", nil)

		if got := m.awaitPeerAttempts(1); len(got) != 1 || got[5] != 1 {
			t.Errorf("attempts by status class: got %v, want only one failure", got)
		}
	})
}
