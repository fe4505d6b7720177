package alert_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// peerCalls describes the calls from web to db in the peer mesh b, which only web's proxy counts.
type peerCalls struct {
	took           time.Duration
	failed, denied bool
}

func (s *simulation) pairWithPeer() {
	site := state.Site{TrustDomain: "b.test", Gateways: peers.Gateways{Service: peers.Peer{}.GatewayRef()}}
	put(s, state.Clusters, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
	put(s, state.Peers, "b", peers.Peer{Name: "b"})
	put(s, state.Pairings, "b", state.Pairing{Theirs: ca.Hash{1}, Site: site, Complete: true})
}

func (s *simulation) callPeer(seconds int, calls peerCalls) {
	call := flow.Call{Source: id("web"), Destination: spiffe.Service("b.test", catalog.DefaultNamespace, "db")}

	for range seconds {
		s.tick()

		now := time.Now()
		v := outcome("db", calls.took, calls.failed)
		sent := tally.Key{Call: call, Side: tally.Sent, Time: now.Unix()}
		attempt := tally.Key{Call: call, Side: tally.Attempt, Time: now.Unix(), Node: "b:vm", Instance: "db"}
		sent.Method = "GET"

		if calls.denied {
			v.Counts = flow.Counts{Requests: 1, Denied: 1}
			s.records = append(s.records, flow.Record{Time: now, Source: call.Source, Destination: call.Destination, Verdict: flow.Denied})
		}

		for range s.rate {
			s.rows[now.Unix()].Add(&sent, &v)
			s.rows[now.Unix()].Add(&attempt, &v)
		}
	}
}

func TestCallsThatAPeerServes(t *testing.T) {
	const fast = 2 * time.Millisecond

	for name, c := range map[string]struct {
		calls  peerCalls
		routed bool
		// want has the code and the service of each alert.
		want []string
	}{
		"succeed":             {calls: peerCalls{took: fast}, routed: true},
		"fail":                {calls: peerCalls{took: fast, failed: true}, want: []string{"errors b:default/db"}},
		"fail behind a route": {calls: peerCalls{took: fast, failed: true}, routed: true, want: []string{"errors default/db"}},
		"slow down":           {calls: peerCalls{took: time.Second}, want: []string{"latency b:default/db"}},
		"are ruled out":       {calls: peerCalls{denied: true}, want: []string{"denied b:default/db"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSimulation(t)
				s.pairWithPeer()

				if c.routed {
					half := []traffic.Destination{{Weight: new(1)}, {Backend: traffic.Backend{Service: "b:db"}, Weight: new(1)}}
					put(s, state.Routes, flow.Service(id("db")), traffic.Route{Name: "db", Rules: []traffic.Rule{{To: half}}})
				}

				s.callPeer(300, peerCalls{took: fast})
				s.callPeer(25, c.calls)
				checkPeerAlerts(t, s.monitor().Alerts(t.Context()), c.want)
			})
		})
	}
}

func checkPeerAlerts(t *testing.T, alerts []client.Alert, want []string) {
	t.Helper()

	var got []string

	for _, a := range alerts {
		got = append(got, a.Code+" "+a.Service)

		// The local service of the same name is healthy.
		if !strings.Contains(a.Summary, "b:db") || !strings.HasSuffix(a.Command, "--dst b:db") {
			t.Errorf("the alert doesn't point to the peer mesh's service: %+v", a)
		}
	}

	if !slices.Equal(got, want) {
		t.Errorf("got the alerts %q, want %q: %+v", got, want, alerts)
	}
}
