package trafficstop_test

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/internal/trafficstop"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	node = "vm-1"
	// detection is how long it takes to notice that a busy site has stopped.
	detection = 75 * time.Second
)

var (
	edge  = catalog.Name{Namespace: catalog.DefaultNamespace, Name: "edge"}
	visit = tally.Key{Reason: tally.SiteAccepted, Class: 2}
)

// A gatewayHost runs a gateway with the site shop under a leader that watches it, on a simulated clock.
type gatewayHost struct {
	t          *testing.T
	state      *state.State
	stopLeader func()

	mu           sync.Mutex
	rows         []tally.Key // one for each call, oldest first
	unresponsive bool
}

func simulate(t *testing.T, scenario func(*gatewayHost)) {
	t.Helper()
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		engine := store.NewMemory()
		h := &gatewayHost{t: t, state: state.New(engine, slog.New(slog.DiscardHandler))}

		var running sync.WaitGroup
		running.Go(func() { _ = h.state.Run(t.Context()) })
		t.Cleanup(func() {
			running.Wait()
			_ = engine.Close()
		})

		h.update(func(tx *state.Tx) error {
			cluster := state.Cluster{TrustDomain: "t.mesh", FeatureLevel: catalog.FeatureLevel}
			return state.Clusters.Put(tx, state.Singleton{}, cluster)
		})
		h.configure("shop")
		h.register(catalog.Tenancy{})
		h.report()
		h.startLeader()
		scenario(h)
		h.stopLeader()
	})
}

func (h *gatewayHost) startLeader() {
	ctx, cancel := context.WithCancel(h.t.Context())

	var running sync.WaitGroup
	running.Go(func() { _ = trafficstop.WatchSites(ctx, h.state, h, slog.New(slog.DiscardHandler)) })

	h.stopLeader = func() {
		cancel()
		running.Wait()
	}
}

func (h *gatewayHost) elect() {
	h.stopLeader()
	h.startLeader()
}

func (h *gatewayHost) update(write func(*state.Tx) error) {
	h.t.Helper()
	_, err := h.state.Update(h.t.Context(), write)
	check.NoError(h.t, err)
}

func (h *gatewayHost) configure(site string) {
	h.update(func(tx *state.Tx) error {
		return state.Gateways.Put(tx, edge, gateway.Gateway{
			Name:      edge.Name,
			Listeners: []gateway.Listener{{Name: "http", Port: 80, Protocol: gateway.HTTP}},
			Sites:     []gateway.Site{{Name: site, Hosts: []string{"shop.test"}, Service: "web"}},
		})
	})
}

func (h *gatewayHost) register(tenancy catalog.Tenancy) {
	h.update(func(tx *state.Tx) error {
		instance := catalog.Instance{Service: edge.Name, ID: "one", Node: node, Tenancy: tenancy}
		return state.Instances.Put(tx, catalog.InstanceKey{Service: edge, Node: node, ID: instance.ID}, instance)
	})
}

// report replaces the node's problems.
func (h *gatewayHost) report(problems ...catalog.Problem) {
	h.update(func(tx *state.Tx) error {
		return state.NodeStatuses.Put(tx, node, catalog.NodeStatus{Problems: problems})
	})
}

func (h *gatewayHost) setUnresponsive(unresponsive bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.unresponsive = unresponsive
}

// Scan implements trafficstop.Hosts.
func (h *gatewayHost) Scan(_ context.Context, q tally.Question, sink tally.Sink) (query.Recalled, error) {
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.unresponsive {
		return query.Recalled{}, nil
	}

	selected := check.Must(q.Selector())
	first, _ := slices.BinarySearchFunc(h.rows, q.Since.Unix(), func(k tally.Key, at int64) int { return int(k.Time - at) })

	for _, k := range h.rows[first:] {
		v := tally.Value{Counts: flow.Counts{Requests: 1}, First: k.Time, Last: k.Time}
		if k.Time < q.Until.Unix() && selected(&k, &v) {
			k.Time = time.Unix(k.Time, 0).Truncate(q.Step.Std()).Unix()
			sink.Route(&k)(&k, &v)
		}
	}

	return query.Recalled{Answered: map[string]tally.Remark{node: {}}}, nil
}

// send counts a number of calls after each interval, for a duration.
func (h *gatewayHost) send(call tally.Key, calls int, interval, duration time.Duration) {
	call.Side, call.Node, call.Instance = tally.Ejection, node, "shop"
	call.Source = spiffe.Service("t.mesh", edge.Namespace, edge.Name)
	call.Destination = spiffe.Service("t.mesh", edge.Namespace, "web")

	for range duration / interval {
		call.Time = time.Now().Unix()

		h.mu.Lock()
		h.rows = append(h.rows, slices.Repeat([]tally.Key{call}, calls)...)
		h.mu.Unlock()

		time.Sleep(interval)
	}
}

func (h *gatewayHost) visit(perSecond int, duration time.Duration) {
	h.send(visit, perSecond, time.Second, duration)
}

func (h *gatewayHost) warnings(after time.Duration) []catalog.Problem {
	time.Sleep(after)
	synctest.Wait()

	status, _ := state.NodeStatuses.Get(h.state.Snapshot(), node)

	return slices.DeleteFunc(slices.Clone(status.Value.Problems), func(p catalog.Problem) bool {
		return p.Kind != causes.SiteSilent
	})
}

func (h *gatewayHost) wantWarning(after time.Duration) catalog.Problem {
	h.t.Helper()

	got := h.warnings(after)
	if len(got) != 1 || got[0].Code != causes.GatewayWarning || got[0].Subject != "shop" || !causes.IsAdvisory(got[0]) {
		h.t.Fatalf("the warnings are %+v, want one for the site shop", got)
	}

	return got[0]
}

func (h *gatewayHost) wantNoWarning(after time.Duration) {
	h.t.Helper()

	if got := h.warnings(after); len(got) > 0 {
		h.t.Fatalf("the warnings are %+v, want none", got)
	}
}

func TestSteadyTrafficStops(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		h.visit(5, 30*time.Second)
		h.wantNoWarning(10 * time.Minute)

		h.visit(5, time.Minute)
		h.wantNoWarning(50 * time.Second)

		h.send(visit, 1, 10*time.Second, 30*time.Second) // a scanner
		if got := h.wantWarning(0).Text; !strings.Contains(got, "stopped at 2000-01-01T00:11:30Z: it had about 300 calls") {
			h.t.Errorf("the warning lacks the time of the stop, or the usual rate: %s", got)
		}

		h.visit(5, 20*time.Second)
		h.wantNoWarning(0)

		h.wantWarning(detection)
		h.wantWarning(23 * time.Hour)
		h.wantNoWarning(time.Hour)
	})
}

func TestWhichCallsCount(t *testing.T) {
	t.Parallel()

	for name, row := range map[string]struct {
		call   tally.Key
		counts bool
	}{
		"server errors":      {tally.Key{Reason: tally.SiteAccepted, Class: 5}, true},
		"client errors":      {tally.Key{Reason: tally.SiteAccepted, Class: 4}, false},
		"rejections":         {tally.Key{Reason: tally.SiteRejected("handshake", false)}, false},
		"redirects to HTTPS": {tally.Key{Reason: tally.SiteAccepted, Call: flow.Call{Method: tally.SiteUnrouted}}, false},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(h *gatewayHost) {
				h.visit(5, time.Minute)
				h.send(row.call, 5, time.Second, detection)

				if row.counts {
					h.wantNoWarning(0)
				} else {
					h.wantWarning(0)
				}
			})
		})
	}
}

func TestQuietSiteHasLongerToStop(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		h.send(visit, 1, time.Minute, time.Hour)
		h.wantNoWarning(15 * time.Minute)

		h.elect()
		h.wantNoWarning(10 * time.Minute)
		h.wantWarning(10 * time.Minute)

		h.send(visit, 1, time.Minute, 6*time.Minute)
		h.wantNoWarning(0)
	})
}

func TestEndOfABurstIsNoStop(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		h.visit(1, 30*time.Minute)
		h.visit(30, 2*time.Minute)
		h.visit(1, 3*time.Minute)
		h.wantNoWarning(0)

		h.wantWarning(detection)
	})
}

func TestBurstyTrafficIsNotSteady(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		for range 10 {
			h.visit(20, 30*time.Second)
			for range 40 {
				h.wantNoWarning(30 * time.Second)
			}
		}

		h.wantNoWarning(time.Hour)
	})
}

func TestGradualDeclineIsNoStop(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		for _, perSecond := range []int{27, 9, 3, 1} {
			h.visit(perSecond, 100*time.Second)
		}

		h.elect()
		h.visit(1, 100*time.Second)
		h.wantNoWarning(0)
	})
}

func TestWarningOutlastsElections(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		h.visit(5, time.Minute)
		h.wantNoWarning(30 * time.Second)

		h.elect()
		first := h.wantWarning(detection - 30*time.Second)
		h.wantWarning(5 * time.Hour)

		h.elect()
		if got := h.wantWarning(time.Hour); got != first {
			h.t.Errorf("the new leader's warning is %+v, want %+v", got, first)
		}

		h.visit(5, 20*time.Second)
		h.wantNoWarning(0)
	})
}

func TestUnresponsiveHostIsNoEvidence(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		h.visit(5, time.Minute)

		h.setUnresponsive(true)
		h.wantNoWarning(10 * time.Minute)
		h.setUnresponsive(false)

		for range time.Minute / time.Second {
			h.wantNoWarning(0)
			h.visit(5, time.Second)
		}

		h.wantWarning(detection)
		h.setUnresponsive(true)
		h.wantWarning(time.Hour)
	})
}

func TestOutageExplainsAStop(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		h.visit(5, time.Minute)
		h.report(catalog.Problem{
			Code: causes.GatewayRejecting, Subject: "shop", Service: edge.String(), Severity: catalog.SeverityError,
		})
		h.wantNoWarning(time.Hour)

		h.report()
		h.wantWarning(10 * time.Second)
	})
}

func TestGatewayThatWarnsItselfGetsOneWarning(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		own := catalog.Problem{
			Code: causes.GatewayWarning, Kind: causes.SiteSilent, Subject: "shop", Service: edge.String(),
			Severity: catalog.SeverityWarning, Advisory: true,
		}

		h.visit(5, time.Minute)
		h.report(own)

		if got := h.wantWarning(time.Hour); got != own {
			h.t.Errorf("the warning is %+v, want the gateway's own", got)
		}
	})
}

func TestRemovedSiteHasNoWarning(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		h.visit(5, time.Minute)
		h.wantWarning(detection)

		h.configure("other")
		h.wantNoWarning(10 * time.Second)
	})
}

func TestGatewayOfANomadJob(t *testing.T) {
	simulate(t, func(h *gatewayHost) {
		h.register(catalog.Tenancy{NomadNamespace: "default", Namespace: "default"})
		h.update(func(tx *state.Tx) error {
			state.Gateways.Delete(tx, edge)
			return nil
		})

		h.visit(5, 6*time.Minute)
		h.wantWarning(detection)
	})
}
