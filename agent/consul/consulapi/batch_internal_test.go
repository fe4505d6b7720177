package consulapi

import (
	"context"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
)

// slowSource provides a Server's registrations without opening its port, and reports changes only once per updateInterval.
type slowSource struct{ *Server }

const updateInterval = 100 * time.Millisecond

func (slowSource) Run(context.Context) error { return nil }

func (slowSource) Changed() <-chan struct{} {
	changed := make(chan struct{})
	time.AfterFunc(updateInterval, func() { close(changed) })

	return changed
}

// startSlowAgent returns a Server on a host that has reserved the given claims.
func startSlowAgent(t *testing.T, reserved []catalog.Claim) *Server {
	t.Helper()

	dir, err := statedir.Open(filepath.Join(t.TempDir(), "state"))
	if err != nil {
		t.Fatal(err)
	}

	log := slog.New(slog.DiscardHandler)
	s := New(Config{}, Host{Log: log, Dir: dir, Checks: check.New(check.Config{Log: log})})
	services := source.NewSet(source.Config{Log: log, Dir: dir, Sources: []source.Source{slowSource{s}}, HostClaims: reserved})
	s.host.Services = func() *source.Set { return services }

	var running sync.WaitGroup
	running.Go(func() { _ = services.Run(t.Context()) })
	t.Cleanup(running.Wait)
	synctest.Wait()

	return s
}

// callerOf returns a service with an upstream on the given port.
func callerOf(name string, port uint16) catalog.Definition {
	return catalog.Definition{Name: name, Upstreams: []catalog.Upstream{{Service: name + "-db", LocalPort: port}}}
}

// registerTogether registers services as if their requests had arrived during an earlier batch, and returns which were accepted.
func registerTogether(ctx context.Context, s *Server, definitions ...catalog.Definition) (accepted []bool) {
	var edits []*pendingEdit
	for _, d := range definitions {
		edits = append(edits, &pendingEdit{key: registrationKey("default", d.Name), err: errAborted, change: func(r *registration) error {
			r.ID, r.Definition = d.Name, d
			return nil
		}})
	}

	last := edits[len(edits)-1]
	s.queued = slices.Clone(edits[:len(edits)-1])
	last.err = s.edit(ctx, last.key, last.change)

	for _, e := range edits {
		accepted = append(accepted, e.err == nil)
	}

	return accepted
}

func TestQueuedRegistrationsShareOneUpdate(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		s, started := startSlowAgent(t, nil), time.Now()

		accepted := registerTogether(t.Context(), s, callerOf("a", 5001), callerOf("b", 5002), callerOf("clash", 5001))
		if !slices.Equal(accepted, []bool{true, true, false}) || time.Since(started) != updateInterval {
			t.Errorf("accepted %v after %v, want the first two after one update", accepted, time.Since(started))
		}
	})
}

func TestBatchRollsBackOnlyFailedEdits(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		s := startSlowAgent(t, callerOf("agent", 5000).Claims())

		accepted := registerTogether(t.Context(), s, callerOf("a", 5001), callerOf("b", 5000), callerOf("a", 5002), callerOf("a", 5000))
		if want := []bool{true, false, true, false}; !slices.Equal(accepted, want) {
			t.Fatalf("accepted %v, want %v", accepted, want)
		}

		restarted := New(Config{}, s.host)
		restarted.Load()

		saved := slices.Collect(maps.Values(restarted.registered()))
		if len(saved) != 1 || saved[0].Definition.Upstreams[0].LocalPort != 5002 {
			t.Errorf("saved %+v, want only the last accepted version of a", saved)
		}
	})
}

func TestRegistrationTakesAPortThatItsBatchFrees(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		s := startSlowAgent(t, nil)
		registerTogether(t.Context(), s, callerOf("old", 5001))

		accepted := registerTogether(t.Context(), s, callerOf("old", 5002), callerOf("new", 5001), callerOf("clash", 5001))
		if !slices.Equal(accepted, []bool{true, true, false}) || len(s.registered()) != 2 {
			t.Errorf("accepted %v and stored %d, want the first two", accepted, len(s.registered()))
		}
	})
}
