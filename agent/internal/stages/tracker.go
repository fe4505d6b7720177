package stages

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"net/netip"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

// stateFile holds the State, so that a restart repeats no wait, during which callers would bypass the mesh.
const stateFile = "stages.json"

// Config connects a Tracker to the rest of the agent.
type Config struct {
	Log     *slog.Logger
	Dir     statedir.Dir
	View    *view.View
	Capture *capture.Manager
	// MaxTopics is how many topics a server accepts.
	MaxTopics int

	Definitions        func() []catalog.Definition
	DefinitionsChanged changes.Source
	// Localhost is as in Inputs. It changes with the definitions.
	Localhost func() []plan.AdoptedAddress
	// Routes is as in Inputs, and RoutesChanged signal that its result may have changed.
	Routes        func(catalog.Name, netip.AddrPort) bool
	RoutesChanged []changes.Source
}

// Tracker keeps a host's State up to date. It is safe for concurrent use.
type Tracker struct {
	cfg              Config
	latest           atomic.Pointer[round]
	postponed        atomic.Pointer[time.Time]
	changed, stepped changes.Signal
}

// round is the result of one step.
type round struct {
	Progress

	state   State
	kernel  capture.Stages
	unsaved bool
	// outdated is closed once the view has settings that the step didn't see.
	outdated <-chan struct{}
}

// Load returns a Tracker with the previous process's state.
func Load(cfg Config) *Tracker {
	t := &Tracker{cfg: cfg}
	t.postponed.Store(&time.Time{})

	first := &round{Progress: Progress{Waiting: true}}

	data, err := cfg.Dir.Read(stateFile)
	if err == nil {
		err = json.Unmarshal(data, &first.state)
	}

	if err != nil {
		first.state = Recover(cfg.Capture.InEffect(), cfg.Definitions())
	}

	neverSaved := errors.Is(err, fs.ErrNotExist) && len(first.state.Local) == 0
	if err != nil && !neverSaved {
		cfg.Log.Error("cannot read the saved adoption stages; rebuilding them from the cached catalog", slog.Any("error", err))
		first.state, first.unsaved = t.immediate(first.state), true
	}

	first.kernel = first.state.Kernel()
	t.latest.Store(first)

	return t
}

// State returns the current state.
func (t *Tracker) State() State { return t.latest.Load().state }

// Kernel returns the result of State.Kernel.
func (t *Tracker) Kernel() capture.Stages { return t.latest.Load().kernel }

// Preview returns what Kernel will return once capture is on and all waits are over.
func (t *Tracker) Preview() capture.Stages { return t.immediate(t.State()).Kernel() }

func (t *Tracker) immediate(from State) State {
	next, _ := from.Next(Inputs{
		Now: time.Now(), View: t.cfg.View.Snapshot(), Definitions: t.cfg.Definitions(), Localhost: t.cfg.Localhost(), Immediate: true,
	})

	return next
}

// PostponeClosing restarts the delay before a jump to the closed stage. It never reopens a port.
func (t *Tracker) PostponeClosing() {
	now := time.Now()
	t.postponed.Store(&now)
}

// Changed returns a channel that is closed when State changes.
func (t *Tracker) Changed() <-chan struct{} { return t.changed.Next() }

// Settled reports whether the kernel enforces all stages in the current view.
func (t *Tracker) Settled() bool {
	if !t.cfg.Capture.Active() {
		return true
	}

	last := t.latest.Load()

	select {
	case <-last.outdated:
		return false
	default:
		return !last.Waiting && t.loaded(last)
	}
}

// AtTopicLimit reports whether a stage is waiting for a topic that the host has no room for.
func (t *Tracker) AtTopicLimit() bool {
	last := t.latest.Load()
	return last.Waiting && last.state.ExceedsLimit(t.cfg.View.Snapshot(), t.cfg.MaxTopics)
}

// Stepped returns a channel that is closed when Settled may have become true.
func (t *Tracker) Stepped() <-chan struct{} { return t.stepped.Next() }

func (t *Tracker) loaded(r *round) bool {
	return reflect.DeepEqual(r.kernel, t.cfg.Capture.InEffect().Stages)
}

// Run updates the state until ctx is done.
func (t *Tracker) Run(ctx context.Context) error {
	var due changes.Signal

	timer := time.AfterFunc(retention, due.Announce)
	defer timer.Stop()

	sources := []changes.Source{
		due.Next, t.cfg.View.SettingsChanged, t.cfg.DefinitionsChanged, t.cfg.Capture.Changed, t.cfg.Capture.InEffectChanged,
		t.whileWaiting(t.cfg.View.ContentChanged),
	}
	for _, source := range t.cfg.RoutesChanged {
		sources = append(sources, t.whileWaiting(source))
	}

	return changes.Follow(func(ctx context.Context) {
		before := t.latest.Load()
		next := t.step(ctx, before)

		switch {
		case next.Waiting && !before.Waiting:
			due.Announce() // subscribe to the other sources
		case next.Due.IsZero():
			timer.Stop()
		default:
			timer.Reset(time.Until(next.Due))
		}
	}, sources...)(ctx)
}

// whileWaiting mutes a frequent signal unless a step is waiting for it.
func (t *Tracker) whileWaiting(source changes.Source) changes.Source {
	return func() <-chan struct{} {
		if !t.latest.Load().Waiting {
			return nil
		}

		return source()
	}
}

func (t *Tracker) step(ctx context.Context, before *round) *round {
	next := &round{kernel: before.kernel}

	if t.cfg.Capture.Active() {
		next.outdated = t.cfg.View.SettingsChanged()
		next.state, next.Progress = before.state.Next(Inputs{
			Now: time.Now(), View: t.cfg.View.Snapshot(), Definitions: t.cfg.Definitions(), Loaded: t.loaded(before), Routes: t.cfg.Routes,
			Postponed: *t.postponed.Load(),
			Localhost: t.cfg.Localhost(),
		})
	}

	changed := !reflect.DeepEqual(before.state, next.state)
	if changed || before.unsaved {
		err := t.save(next.state)
		if err != nil && !before.unsaved {
			t.cfg.Log.ErrorContext(ctx, "cannot save the adoption stages to disk", slog.Any("error", err))
		}

		next.kernel, next.unsaved = next.state.Kernel(), err != nil
	}

	t.latest.Store(next)

	if changed {
		t.changed.Announce()
	}

	if next.outdated != nil || before.outdated != nil || before.Waiting { // hosts without capture are always settled
		t.stepped.Announce()
	}

	return next
}

func (t *Tracker) save(s State) error {
	data, _ := json.Marshal(s) // names, addresses and times always encode

	return t.cfg.Dir.Write(stateFile, data)
}
