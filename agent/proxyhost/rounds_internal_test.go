package proxyhost

import (
	"log/slog"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/identity"
	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
)

// fakeHost provides a planner's identity, view and services.
type fakeHost struct {
	Identity

	roots            ca.Bundle
	snapshot         atomic.Pointer[view.Snapshot]
	changed, trigger changes.Signal
	fullRounds       atomic.Int32
}

func (*fakeHost) TrustDomain() string                { return "mesh.example.com" }
func (h *fakeHost) ProxyRoots() ca.Bundle            { return h.roots }
func (*fakeHost) Step() ca.Step                      { return ca.Step{} }
func (*fakeHost) ReportStep(ca.Step, identity.Proxy) {}
func (h *fakeHost) Snapshot() *view.Snapshot         { return h.snapshot.Load() }
func (h *fakeHost) Changed() <-chan struct{}         { return h.changed.Next() }
func (*fakeHost) Age() (time.Duration, bool)         { return 0, true }
func (*fakeHost) ReportApplied(view.Applied)         {}

func (h *fakeHost) manager(d catalog.Definition) *Manager {
	log := slog.New(slog.DiscardHandler)

	return New(Config{
		Log: log, Feed: feed.NewServer(feed.ServerConfig{Log: log}), NoSockets: true, Identity: h, View: h,
		Settings: plan.Inputs{MeshListen: ":7443"}, Triggers: []changes.Source{h.trigger.Next},
		Services: func() *source.Snapshot {
			h.fullRounds.Add(1)
			return &source.Snapshot{Definitions: []catalog.Definition{d}}
		},
		Leaves:       func() []*ca.Leaf { return []*ca.Leaf{} },
		Places:       func(*source.Snapshot) map[string]plan.Place { return nil },
		Uses:         func(*source.Snapshot) []ondemand.Use { return nil },
		Ready:        func(*source.Snapshot) map[string]bool { return map[string]bool{source.Key(d): true} },
		Listing:      func(*view.Snapshot) *view.Listing { return nil },
		CaptureRules: func() []*capture.Rules { return nil },
		Suspended:    func() bool { return false },
	})
}

func TestViewChangesSkipTheHostsServices(t *testing.T) {
	pem, err := os.ReadFile("../plan/testdata/root.pem")
	check.NoError(t, err)

	roots, err := ca.ParseRootsPEM(pem)
	check.NoError(t, err)

	synctest.Test(t, func(t *testing.T) {
		web := catalog.Definition{Name: "web", Port: 80}
		host := &fakeHost{roots: roots}
		host.snapshot.Store(&view.Snapshot{})

		m := host.manager(web)
		go func() { _ = m.planProxy(t.Context()) }()

		send := func(revision uint64, action string) {
			items := view.Edits{view.Intentions(web.Ref()): {"x": []byte(`{"source":"*","destination":"web","action":"` + action + `"}`)}}
			host.snapshot.Store(view.NewSnapshot(catalog.Position{Generation: "g", Revision: revision}, items))
			host.changed.Announce()
			time.Sleep(time.Minute)

			state := m.State()
			if state.Config.Position.Revision != revision || string(state.Config.Policies[0].Intentions[0].Action) != action {
				t.Fatalf("want %s at revision %d, got %+v", action, revision, state)
			}
		}

		send(1, "allow")
		first := m.State().Config
		host.fullRounds.Store(0)

		send(2, "allow")
		if !sameContent(first, m.State().Config) {
			t.Error("a new position produced new content")
		}

		send(3, "deny")
		if host.fullRounds.Load() != 0 {
			t.Error("a new position or intention caused a full round")
		}

		host.trigger.Announce()
		send(4, "deny")

		if host.fullRounds.Load() == 0 {
			t.Error("a trigger caused no full round")
		}
	})
}
