package proxyhost

import (
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/tests/testutil/check"
)

// settledState is what a planner has produced once nothing is waiting anymore.
type settledState struct {
	config    proxy.Config
	announced map[string]announcement
	holds     map[string]int
}

func newTestPlanner(host *fakeHost, services **source.Snapshot) *planner {
	m := host.manager(catalog.Definition{})
	m.cfg.Services = func() *source.Snapshot { return *services }
	m.cfg.HasCertificate = func(catalog.Definition) bool { return true }

	return newPlanner(m)
}

func settle(t *testing.T, p *planner) settledState {
	t.Helper()

	timer := time.NewTimer(time.Hour)
	defer timer.Stop()

	p.fullRound(t.Context(), nil, timer)
	time.Sleep(2 * startTimeout)
	p.fullRound(t.Context(), nil, timer)

	state := settledState{config: p.m.State().Config, announced: p.m.announced, holds: map[string]int{}}
	for name, hold := range p.holds.listeners {
		state.holds[name] = hold.users
	}

	if len(p.unannounced)+len(p.holds.starting) > 0 {
		t.Fatalf("instances are still pending: %v and %v", p.unannounced, p.holds.starting)
	}

	return state
}

func TestRoundsEqualFullRebuild(t *testing.T) {
	roots := check.Must(ca.ParseRootsPEM(check.Must(os.ReadFile("../plan/testdata/root.pem"))))

	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(1, 2))
		host, services, instances := &fakeHost{roots: roots}, &source.Snapshot{}, map[int]source.Service{}
		host.snapshot.Store(&view.Snapshot{})

		p := newTestPlanner(host, &services)

		for step := range 150 {
			n := random.IntN(6)
			d := catalog.Definition{
				Name: "s" + strconv.Itoa(n/2), ID: "i" + strconv.Itoa(n), Port: uint16(random.IntN(2) * (1000 + n)),
				Upstreams: []catalog.Upstream{{Service: "u" + strconv.Itoa(random.IntN(2)), LocalPort: uint16(2000 + random.IntN(3))}},
			}

			switch random.IntN(4) {
			case 0:
				delete(instances, n)
			case 1: // the service's default port is renamed, which gives its instances an alias
				spec := fmt.Appendf(nil, `{"name":%q,"ports":[{"name":"p%d","default":true}]}`, d.Name, step)
				host.snapshot.Store(host.Snapshot().With(view.Edits{view.Traffic(d.Ref()): {"declared": spec}}))
			default:
				instances[n] = source.Service{Definition: d}
			}

			services = new(source.Snapshot).With(slices.Collect(maps.Values(instances)))

			got, want := settle(t, p), settle(t, newTestPlanner(host, &services))
			if !reflect.DeepEqual(got, want) {
				t.Fatalf("step %d: got %+v, want %+v", step, got, want)
			}
		}
	})
}

func TestSocketsFollowTheListeners(t *testing.T) {
	if !listen.Passable {
		t.Skip("the proxy opens its own sockets")
	}

	random, dir := rand.New(rand.NewPCG(1, 2)), t.TempDir()
	s := newSockets(slog.New(slog.DiscardHandler), "")

	defer s.close()

	before := map[string]*os.File{} // by address

	for step := range 100 {
		var listeners []proxy.Listener

		for i, address := range random.Perm(4)[:random.IntN(5)] {
			listeners = append(listeners, proxy.Listener{
				Name: fmt.Sprint(i, "/", address, "/", random.IntN(2)), Kind: proxy.ListenUpstream,
				Address: proxy.UnixAddress(filepath.Join(dir, strconv.Itoa(address))), SocketMode: "0600",
			})
		}

		s.update(t.Context(), listeners, func(string) *os.File { return nil }, nil)

		if len(s.open) != len(listeners) || len(s.status) != len(listeners) || len(s.local) != len(listeners) {
			t.Fatalf("step %d: %+v has other sockets than %v", step, s, listeners)
		}

		after := map[string]*os.File{}

		for i, l := range listeners {
			after[l.Address] = s.open[l.Name]

			if status := s.list()[i]; status.Name != l.Name || !status.Open || !listen.BoundTo(s.open[l.Name], l.Address) {
				t.Fatalf("step %d: %s is %+v", step, l.Name, status)
			}

			if old := before[l.Address]; old != nil && old != s.open[l.Name] {
				t.Fatalf("step %d: %s was reopened", step, l.Address)
			}
		}

		before = after
	}
}
