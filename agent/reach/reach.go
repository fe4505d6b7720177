// Package reach finds out which quarantined nodes are still up, by connecting to their mesh ports.
//
// The servers can't tell a host that lost power from one that only lost its connection to them, but the host's callers can. Nothing is
// probed unless a node is quarantined, or an operator tests the paths of an adoption step.
package reach

import (
	"context"
	"maps"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
)

// Interval is the pause between two rounds of probes.
const Interval = 2 * time.Second

const (
	// dialTimeout allows for two lost SYN packets.
	dialTimeout = 3500 * time.Millisecond
	maxDials    = 256
	// scanPause limits how often a busy view is scanned for quarantined nodes.
	scanPause = 250 * time.Millisecond
)

// Probe connects to the address of each node, and calls report with each result as soon as it is known. report is called concurrently,
// and not at all for a probe that ctx cuts short.
func Probe(ctx context.Context, addresses map[string]string, report func(node string, reachable bool)) {
	probe(ctx, nil, addresses, report)
}

func probe(ctx context.Context, dialer system.Dialer, addresses map[string]string, report func(node string, reachable bool)) {
	var group errgroup.Group
	group.SetLimit(maxDials)
	for node, address := range addresses {
		group.Go(func() error {
			conn, err := connect(ctx, dialer, address)
			if err == nil {
				_ = conn.Close() // nothing was sent
			}
			if ctx.Err() == nil {
				report(node, err == nil)
			}
			return nil
		})
	}
	_ = group.Wait() // the probes return no errors
}

// View is the agent's stream from the servers; see view.View.
type View interface {
	Snapshot() *view.Snapshot
	ContentChanged() <-chan struct{}
	ReportProbes(reachable map[string]bool)
}

// Prober probes the quarantined nodes in a host's view, and reports the results to the servers. It is safe for concurrent use.
type Prober struct {
	view   View
	dialer system.Dialer

	mu        sync.Mutex
	reachable map[string]bool
}

// New returns a Prober that has no results yet. If dialer is nil, it probes over TCP.
func New(v View, dialer system.Dialer) *Prober {
	return &Prober{view: v, dialer: dialer, reachable: map[string]bool{}}
}

// Reachable reports whether the last probe of a quarantined node succeeded. It doesn't block.
func (p *Prober) Reachable(node string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.reachable[node]
}

// Run probes until ctx is done, and then returns nil.
func (p *Prober) Run(ctx context.Context) error {
	clean := &view.Snapshot{}

	for ctx.Err() == nil {
		changed := p.view.ContentChanged()
		seen := p.view.Snapshot()
		addresses := seen.Quarantined(clean)
		p.round(ctx, addresses)
		if len(addresses) > 0 {
			retry.Sleep(ctx, Interval)
			continue
		}
		clean = seen
		select {
		case <-ctx.Done():
		case <-changed:
			retry.Sleep(ctx, scanPause)
		}
	}
	return nil
}

// round probes each node once, and forgets the nodes that are no longer quarantined.
func (p *Prober) round(ctx context.Context, addresses map[string]string) {
	probe(ctx, p.dialer, addresses, func(node string, reachable bool) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.reachable[node] = reachable
	})
	p.mu.Lock()
	maps.DeleteFunc(p.reachable, func(node string, _ bool) bool { return addresses[node] == "" })
	results := maps.Clone(p.reachable)
	p.mu.Unlock()
	p.view.ReportProbes(results)
}
