// Package outage finds the instances that come back while a host has no servers.
//
// The host's view is frozen then, so it would never learn that a machine has booted or that a health check passes again. A Monitor asks
// those instances' proxies instead, and shows the ready ones in the view. See DESIGN.md.
package outage

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/netguard"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
)

const (
	// onset is how long the host must be disconnected for an outage to start. Moving to another server takes less.
	onset = time.Second
	// handback is how long results stay in use after the host has reconnected, so that the other hosts can reconnect and register too.
	handback = 30 * time.Second

	probeInterval = 2 * time.Second
	// recheckInterval applies to ready instances, whose failures the proxy also handles by itself.
	recheckInterval = 10 * time.Second
	// maxFailures is how many probes in a row a ready instance must fail to be withdrawn.
	maxFailures = 2
	maxProbes   = 256

	stateFile = "outage.json"
)

// Config configures a Monitor.
type Config struct {
	Log  *slog.Logger
	Dir  statedir.Dir
	View *view.View
	// Dialer defaults to the host's network.
	Dialer      system.Dialer
	TrustDomain func() string
	// Roots returns the trusted roots and the revoked keys.
	Roots func() ca.Bundle
	// Others returns the instances to probe in addition to the view's. It may be nil.
	Others func() []catalog.Instance
}

// savedState lets the next agent process continue without a gap.
type savedState struct {
	Active   bool     `json:"active,omitzero"`
	Ready    []target `json:"ready,omitempty"`
	ShutDown bool     `json:"shut_down,omitzero"`
}

// result is the probe history of a ready target.
type result struct {
	confirmed time.Time
	failures  int
}

// Monitor probes other hosts during an outage, and decides when this host responds to their probes. It is safe for concurrent use.
type Monitor struct {
	cfg     Config
	changed changes.Signal
	// rebooted is set if the previous process ended with a shutdown.
	rebooted bool
	callers  staleCallers

	mu    sync.Mutex
	state savedState
}

// Load returns a Monitor with the previous process's results, and applies them to the view.
func Load(cfg Config) *Monitor {
	if cfg.Dialer == nil {
		cfg.Dialer = &net.Dialer{Control: netguard.Control}
	}

	m := &Monitor{cfg: cfg}

	data, err := cfg.Dir.Read(stateFile)
	if err == nil {
		err = json.Unmarshal(data, &m.state)
	}

	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		cfg.Log.Error("ignoring the saved results of readiness probes", slog.Any("error", err))
	}

	m.rebooted = m.state.ShutDown
	if m.rebooted {
		m.state = savedState{}
		m.save()
	}

	cfg.View.SetOverlay(overlay(m.state.Active, m.state.Ready))

	return m
}

// Responding reports whether this host's proxy should respond to probes. It also does after a reboot, and once a caller of
// a local service has lost the servers.
func (m *Monitor) Responding(local []catalog.Definition) bool {
	return m.rebooted || m.callers.lost(m.cfg.View, local) || m.current().Active
}

// Ready returns a function that reports whether an instance has passed its probes, or nil if no instance has.
func (m *Monitor) Ready() func(catalog.Instance) bool {
	ready := map[target]bool{}
	for _, t := range m.current().Ready {
		ready[t] = true
	}

	if len(ready) == 0 {
		return nil
	}

	return func(instance catalog.Instance) bool { return ready[candidate{instance: instance}.target()] }
}

// Changed returns a channel that is closed when Responding or Ready may have changed.
func (m *Monitor) Changed() <-chan struct{} { return m.changed.Next() }

// RecordShutdown tells the next process that the machine was shut down.
func (m *Monitor) RecordShutdown() {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.state.ShutDown = true
	m.save()
}

// Run handles outages until ctx is done, and then returns nil. It does no work between them.
func (m *Monitor) Run(ctx context.Context) error {
	for ctx.Err() == nil {
		if m.current().Active {
			m.runOutage(ctx)
			continue
		}

		var started <-chan time.Time

		connection, changed := m.cfg.View.Connection()
		if connection == nil {
			started = time.After(onset)
		}

		select {
		case <-ctx.Done():
		case <-changed:
		case <-started:
			m.publish(ctx, true, nil)
		}
	}

	return nil
}

// runOutage probes until the host has been connected for the handback period, or ctx is done.
func (m *Monitor) runOutage(ctx context.Context) {
	ready := map[target]result{}
	for _, t := range m.current().Ready {
		ready[t] = result{}
	}

	var (
		scanned    *view.Snapshot
		candidates []candidate
		inUse      []string
	)

	for ctx.Err() == nil {
		connection, _ := m.cfg.View.Connection()
		if connection != nil && time.Since(connection.Since) >= handback {
			m.publish(ctx, false, nil)

			if retry.Sleep(ctx, probeInterval) {
				m.cfg.View.ReportReturned(nil)
			}

			return
		}

		reported := m.cfg.View.Reported()
		if reported != scanned {
			scanned = reported
			candidates = findCandidates(reported)
		}

		targets := map[target]bool{}

		for _, c := range slices.Concat(candidates, m.otherCandidates()) {
			// While a server is connected, it alone adds instances.
			if _, ok := ready[c.target()]; ok || connection == nil {
				targets[c.target()] = true
			}
		}

		ready = m.probeAll(ctx, slices.Collect(maps.Keys(targets)), ready)

		// A node stays in the report for one more round, so that --wait can't succeed before the proxy has stopped using it.
		previous := inUse
		inUse = readyNodes(candidates, ready)
		m.cfg.View.ReportReturned(slices.Concat(previous, inUse))

		m.publish(ctx, true, ready)
		retry.Sleep(ctx, probeInterval)
	}
}

func (m *Monitor) otherCandidates() (all []candidate) {
	if m.cfg.Others == nil {
		return nil
	}

	for _, instance := range m.cfg.Others() {
		all = append(all, candidate{instance: instance})
	}

	return all
}

func readyNodes(candidates []candidate, ready map[target]result) (nodes []string) {
	for _, c := range candidates {
		if _, ok := ready[c.target()]; ok {
			nodes = append(nodes, c.instance.Node)
		}
	}

	return nodes
}

// probeAll probes the targets that are due, and returns the ready ones.
func (m *Monitor) probeAll(ctx context.Context, targets []target, before map[target]result) map[target]result {
	results := make([]result, len(targets))

	var group errgroup.Group
	group.SetLimit(maxProbes)

	for i, t := range targets {
		group.Go(func() error {
			last, wasReady := before[t]

			switch {
			case time.Since(last.confirmed) < recheckInterval:
				results[i] = last
			case m.probe(ctx, t):
				results[i].confirmed = time.Now()
			case wasReady:
				results[i].failures = last.failures + 1
			default:
				results[i].failures = maxFailures
			}

			return nil
		})
	}

	_ = group.Wait() // the probes return no errors

	ready := map[target]result{}

	for i, t := range targets {
		if results[i].failures < maxFailures {
			ready[t] = results[i]
		}
	}

	return ready
}

// publish applies and saves the state if it has changed. It does nothing once ctx is done, because canceled probes prove nothing.
func (m *Monitor) publish(ctx context.Context, active bool, ready map[target]result) {
	before := m.current()
	readyChanged := len(ready) != len(before.Ready) || slices.ContainsFunc(before.Ready, func(t target) bool {
		_, ok := ready[t]
		return !ok
	})

	if ctx.Err() != nil || active == before.Active && !readyChanged {
		return
	}

	targets := slices.Collect(maps.Keys(ready))
	if readyChanged {
		m.cfg.Log.InfoContext(ctx, "updated the instances that are in use because they passed a readiness probe", slog.Int("instances", len(targets)))
	}

	m.cfg.View.SetOverlay(overlay(active, targets))

	m.mu.Lock()
	defer m.mu.Unlock()

	m.state.Active = active
	m.state.Ready = targets
	m.changed.Announce()
	m.save()
}

func (m *Monitor) current() savedState {
	m.mu.Lock()
	defer m.mu.Unlock()

	return m.state
}

// save requires m.mu.
func (m *Monitor) save() {
	data, err := json.Marshal(m.state)
	if err == nil {
		err = m.cfg.Dir.Write(stateFile, data)
	}

	if err != nil {
		m.cfg.Log.Error("cannot save the results of readiness probes to disk", slog.Any("error", err))
	}
}
