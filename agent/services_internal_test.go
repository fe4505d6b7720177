package agent

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// registrationLog stands in for the Syncer.
type registrationLog struct {
	current map[string]string
	encoded int
}

func (l *registrationLog) Update(registrations map[string]*meshpb.Registration, _ ...source.Crash) {
	for key, r := range registrations {
		delete(l.current, key)

		if r != nil {
			l.current[key] = string(slices.Concat(r.GetService(), r.GetInstance(), r.GetStatus()))
			l.encoded++
		}
	}
}

// randomServices is a source whose instances come, go and change.
type randomServices struct {
	source.Latest

	random   *rand.Rand
	services map[int]source.Service
	excluded map[string]string
}

func (*randomServices) Name() string              { return "random" }
func (*randomServices) Run(context.Context) error { return nil }

func (r *randomServices) change() {
	n := r.random.IntN(8)
	hour := catalog.Duration(time.Hour)
	d := catalog.Definition{
		Name: "s" + strconv.Itoa(n/2), ID: "i" + strconv.Itoa(n), Port: uint16(r.random.IntN(2) * (1000 + n)),
		Checks:    []catalog.Check{{Name: "beat", TTL: hour}, {Name: "leader", TTL: hour, Role: "primary"}}[:r.random.IntN(3)],
		Upstreams: []catalog.Upstream{{Service: "u" + strconv.Itoa(r.random.IntN(3)), LocalPort: uint16(2000 + n)}}[:r.random.IntN(2)],
	}

	r.services[n] = source.Service{Definition: d, Origin: d.ID, Drain: r.random.IntN(4) == 0, Tenancy: catalog.Tenancy{Namespace: "other"}}
	r.excluded[source.Key(d)] = "default"

	if r.random.IntN(4) > 0 {
		delete(r.excluded, source.Key(d))
	}

	if r.random.IntN(4) == 0 {
		delete(r.services, n)
	}

	r.Publish(source.State{Services: slices.Collect(maps.Values(r.services))})
}

// offlineHost returns a host that doesn't run, and whose applications never listen.
func offlineHost(t *testing.T) (*host, *randomServices) {
	t.Helper()

	log := slog.New(slog.DiscardHandler)

	dir, err := statedir.Open(t.TempDir() + "/agent")
	if err != nil {
		t.Fatal(err)
	}

	h, err := newHost(Config{NodeName: "vm-a", ServicesDir: t.TempDir()}.WithDefaults(), log, dir, capture.Handover{}, nil)
	if err != nil {
		t.Fatal(err)
	}

	services := &randomServices{random: rand.New(rand.NewPCG(1, 2)), services: map[int]source.Service{}, excluded: map[string]string{}}
	h.services = source.NewSet(source.Config{
		Log: slog.New(slog.DiscardHandler), Dir: dir, Sources: []source.Source{services},
		Exclusions: func() map[string]string { return services.excluded },
	})
	h.checks = newOfflineChecks()
	h.checked.checks = h.checks

	return h, services
}

func newOfflineChecks() *check.Group {
	return check.New(check.Config{
		Log:     slog.New(slog.DiscardHandler),
		Sockets: func() ([]procnet.Socket, error) { return nil, nil },
		Dial:    func(context.Context, string, string) (net.Conn, error) { return nil, net.ErrClosed },
	})
}

func loggingRegistrar(h *host) (*registrar, *registrationLog) {
	r, log := newRegistrar(h), &registrationLog{current: map[string]string{}}
	r.syncer = log

	return r, log
}

func checkNames(checks *check.Group, key string) (names []string) {
	for _, state := range checks.States(key) {
		names = append(names, state.Name+" "+state.Addresses)
	}

	return names
}

func TestRegistrationsEqualFullRebuild(t *testing.T) {
	t.Parallel()

	h, services := offlineHost(t)
	r, got := loggingRegistrar(h)

	for step := range 300 {
		n := services.random.IntN(8)
		key := fmt.Sprintf("default/s%d/i%d", n/2, n)
		health := []catalog.Health{catalog.HealthPassing, catalog.HealthCritical}[services.random.IntN(2)]
		limit := 1 // instances that the step may encode

		switch services.random.IntN(8) {
		case 0:
			h.setAddress(netip.AddrFrom4([4]byte{192, 0, 2, byte(step)}))
			h.reregister.Announce()
			limit = 8
		case 1, 2:
			_ = h.checks.Report(key, "beat", health, "") // the check may not exist
		case 3:
			_ = h.checks.Report(key, "leader", health, "")
		default:
			services.change()
			h.services.Load() // it merges the sources
		}

		got.encoded = 0
		r.update(t.Context())

		if got.encoded > limit {
			t.Fatalf("step %d encoded %d instances", step, got.encoded)
		}

		fresh, want := loggingRegistrar(h)
		fresh.update(t.Context())

		if !maps.Equal(got.current, want.current) {
			t.Fatalf("step %d: got %v, want %v", step, got.current, want.current)
		}

		checks := checkUpdater{checks: newOfflineChecks()}
		checks.update(t.Context(), h.services.Snapshot().WithExcluded().Services, nil)

		if got, want := checkNames(h.checks, key), checkNames(checks.checks, key); !slices.Equal(got, want) {
			t.Fatalf("step %d: %s has the checks %v, want %v", step, key, got, want)
		}
	}
}

func TestTopicsEqualFullRebuild(t *testing.T) {
	t.Parallel()

	h, services := offlineHost(t)
	seen := &view.Snapshot{}

	var got declaredTopics

	for step := range 300 {
		if services.random.IntN(3) > 0 {
			services.change()
			h.services.Load()
		} else {
			service := catalog.Name{Namespace: "default", Name: "s" + strconv.Itoa(services.random.IntN(4))}
			admission := fmt.Appendf(nil, `{"ext_authz":{"service":"authorizer-%d"}}`, services.random.IntN(3))
			seen = seen.With(view.Edits{view.Intentions(service): {"admission": admission}})
		}

		var want declaredTopics

		got.update(h.services.Snapshot(), seen)
		want.update(h.services.Snapshot(), seen)

		if !slices.Equal(got.sorted, want.sorted) || !maps.Equal(got.users, want.users) || len(got.byInstance) != len(want.byInstance) {
			t.Fatalf("step %d: got %v, want %v", step, got.sorted, want.sorted)
		}
	}
}

func TestHealthOfNewTraefikInstanceWakesPlanner(t *testing.T) {
	t.Parallel()

	h, services := offlineHost(t)
	h.cfg.ConsulAPI = &consulapi.Config{ConnectByDefault: true}
	watch := watchPlannedHealth(h)

	services.Publish(source.State{Services: []source.Service{{Definition: catalog.Definition{Name: "web", Port: 8080}}}})
	h.services.Load()

	// The registrar starts the checks before it updates the selector.
	h.checked.update(t.Context(), h.services.Snapshot().Services, nil)

	woken := h.plannedHealth.Next()
	watch(t.Context())

	select {
	case <-woken:
	default:
		t.Fatal("the planner wasn't woken")
	}
}
