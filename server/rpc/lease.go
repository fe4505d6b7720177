package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/internal/enroll"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

const reapInterval = time.Minute

// connectTimeout bounds a lease write. It is better to reject an agent than to keep it waiting on a server without a leader.
const connectTimeout = 5 * time.Second

// leases tracks lease expiry for the nodes whose lease names this server and, on the leader, for those whose server is gone. One key per
// node is written when the node connects, moves or is lost. Heartbeats write nothing.
type leases struct {
	config Config
	state  *state.State
	log    *slog.Logger
	// lost is called for each node that this server declares lost.
	lost func(node string)
	// survey asks all servers, including this one, for their silent nodes and their agents' probe results.
	survey func(ctx context.Context) Fleet
	// away reports whether this server has no quorum, and so rejects agents that try to connect.
	away func() bool

	mu    sync.Mutex
	start time.Time // timer start for this server's nodes that haven't been heard from since
	heard map[string]time.Time
	// orphans maps the other servers whose nodes this server watches to the adoption time, which is when those nodes' timers started.
	orphans map[string]time.Time
	// lately maps the nodes that any server declared lost to the time of the loss.
	lately   map[string]time.Time
	held     []string
	released bool // an operator has confirmed that the silent nodes are down
	// majorityAt is when most nodes were last seen to be silent.
	majorityAt time.Time
}

func newLeases(config Config, st *state.State, log *slog.Logger) *leases {
	return &leases{
		config: config, state: st, log: log,
		heard: make(map[string]time.Time), orphans: make(map[string]time.Time), lately: make(map[string]time.Time),
	}
}

// grant describes the lease that connect wrote.
type grant struct {
	epoch uint64
	at    catalog.Position
	// deferred, unless nil, is the claim that a full store could not record yet. The stored lease
	// is then still the previous one.
	deferred *claimant
}

// record writes that the node's agent is connected here.
func (l *leases) record(ctx context.Context, admit func(state.Reader) error, who claimant) (grant, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	node, hello, problems := who.caller.node, who.hello, readProblems(who.report.GetList())
	l.beat(node)
	var lease catalog.Lease
	at, err := l.state.Update(ctx, func(tx *state.Tx) error {
		if err := admit(tx); err != nil {
			return err
		}
		old, _ := state.Leases.Get(tx, node)
		var free bool
		if lease, free = who.lease(l.config.Server, old.Value, time.Now()); !free {
			return overtaken(node)
		}
		if err := recordHolder(tx, who); err != nil {
			return err
		}
		if err := state.Leases.Put(tx, node, lease); err != nil {
			return fmt.Errorf("lease of node %s: %w", node, err)
		}
		status, _ := state.NodeStatuses.Get(tx, node)
		status.Value = withOldProxies(assumeOldProxy(status.Value, hello), who.report.GetOldProxies())
		status.Value.Address, status.Value.ShutDown = hello.GetAddress(), time.Time{}
		status.Value.Version = hello.GetVersion()
		status.Value.FeatureLevel = int(hello.GetFeatureLevel())
		status.Value.Datacenter = datacenterOf(hello)
		status.Value.Problems, status.Value.Proxy = problems, ""
		if hello.GetProxy() == catalog.ProgramEnvoy {
			status.Value.Proxy = catalog.ProgramEnvoy
		}
		return state.NodeStatuses.Put(tx, node, status.Value)
	})
	l.beat(node)
	return grant{epoch: lease.Epoch, at: at}, err
}

// datacenterOf returns the datacenter name that an agent reports, or "" if it is invalid.
func datacenterOf(hello *meshpb.Hello) string {
	var problems catalog.Problems

	problems.Zone("datacenter", hello.GetDatacenter())
	if problems.Err() != nil {
		return ""
	}

	return hello.GetDatacenter()
}

func overtaken(node string) error {
	return meshpb.Refuse(codes.Aborted, meshpb.ReasonSuperseded, "another agent for node "+node+" connected at the same time", time.Now())
}

// beat resets a node's lease timer.
func (l *leases) beat(node string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.heard[node] = time.Now()
}

// observe processes a lease written by any server: the node is either connected, which resets its timer, or lost.
func (l *leases) observe(node string, lease catalog.Lease) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if lease.Lost {
		l.lately[node] = time.Now()
		return
	}
	if !lease.Quarantined.IsZero() {
		return // not a sign of life
	}
	delete(l.lately, node)
	if lease.Server != l.config.Server {
		l.heard[node] = time.Now()
	}
}

func (l *leases) forget(node string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.heard, node)
	delete(l.lately, node)
}

// restart resets all lease timers. This server couldn't receive heartbeats while it was down, stalled or turning agents away.
func (l *leases) restart() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.start = time.Now()
	clear(l.heard)
	clear(l.orphans)
}

// run resets all lease timers, and then watches them until ctx is done.
func (l *leases) run(ctx context.Context) error {
	l.restart()
	every := max(l.config.Lease/10, time.Millisecond)
	tick := time.NewTicker(every)
	defer tick.Stop()
	waited := time.Now()
	reaped := waited
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		if late := time.Since(waited); late > l.config.Lease/4+every {
			l.log.WarnContext(ctx, "this server was stalled; restarting the lease timers of its nodes", slog.Duration("for", late))
			l.restart()
		}
		if l.away() {
			waited = time.Now()
			continue
		}
		l.adopt(time.Now())
		if err := l.check(ctx); err != nil && ctx.Err() == nil {
			l.log.WarnContext(ctx, "failed to mark nodes as unreachable; retrying", slog.Any("error", err))
		}
		if time.Since(reaped) >= reapInterval && l.config.leads() {
			reaped = time.Now()
			if err := errors.Join(l.reap(ctx), enroll.SweepTokens(ctx, l.state, reaped)); err != nil && ctx.Err() == nil {
				l.log.WarnContext(ctx, "failed to remove instances of unreachable nodes or old join tokens; retrying", slog.Any("error", err))
			}
		}
		waited = time.Now()
	}
}

// adopt determines which other servers' nodes this server must watch. Their timers start on adoption.
func (l *leases) adopt(now time.Time) {
	named := map[string]bool{}
	for _, rec := range state.Leases.All(l.state.Snapshot()) {
		if rec.Err == nil && !rec.Value.Lost && rec.Value.Server != l.config.Server {
			named[rec.Value.Server] = true
		}
	}
	leads := l.config.leads()
	gone := make(map[string]time.Time)
	for server := range named {
		if leads && !l.config.alive(server) {
			gone[server] = now
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for server := range gone {
		if since, ok := l.orphans[server]; ok {
			gone[server] = since
		} else {
			l.log.Warn("a server is down; taking over its nodes' leases and restarting their timers", slog.String("server", server))
		}
	}
	l.orphans = gone
	for node, since := range l.lately {
		if now.Sub(since) > l.config.Lease {
			delete(l.lately, node)
		}
	}
}

// expiredLease identifies a lease as it was when it was found to have expired.
type expiredLease struct {
	node, server string
	epoch        uint64
	quarantined  time.Time
}

// check marks nodes with expired leases as lost or quarantined. It rechecks each lease first: a node that has since connected to another
// server is not lost, even if it was silent here.
func (l *leases) check(ctx context.Context) error {
	snapshot := l.state.Snapshot()
	lose, hold, resumed := l.judge(ctx, snapshot, time.Now())
	expired := func(node string, lease catalog.Lease) bool {
		quiet, mine := l.silence(node, lease.Server, time.Now())
		return mine && quiet > l.config.Lease
	}
	lost, err := l.amend(ctx, lose, func(node string, lease *catalog.Lease) bool {
		lease.Lost, lease.Since, lease.Quarantined = true, time.Now().UTC(), time.Time{}
		return expired(node, *lease)
	})
	for _, node := range lost {
		l.log.WarnContext(ctx, "node is unreachable; its instances are used only as a last resort", slog.String("node", node))
		l.lost(node)
	}
	if err != nil {
		return err
	}
	hold = slices.DeleteFunc(hold, func(o expiredLease) bool { return !o.quarantined.IsZero() })
	_, err = l.amend(ctx, hold, func(node string, lease *catalog.Lease) bool {
		lease.Quarantined = time.Now().UTC()
		return expired(node, *lease)
	})
	if err != nil {
		return err
	}
	_, err = l.amend(ctx, resumed, func(_ string, lease *catalog.Lease) bool {
		lease.Quarantined = time.Time{}
		return true
	})
	return err
}

// amend applies change to each of the leases that is still current, and writes it if change returns true. It returns the nodes whose
// leases it wrote, even after an error.
func (l *leases) amend(ctx context.Context, all []expiredLease, change func(node string, lease *catalog.Lease) bool) (written []string, err error) {
	for chunk := range slices.Chunk(all, store.MaxKeys/2) {
		var nodes []string
		_, err := l.state.Update(ctx, func(tx *state.Tx) error {
			nodes = nodes[:0]
			for _, o := range chunk {
				rec, ok := state.Leases.Get(tx, o.node)
				if !ok || rec.Err != nil || rec.Value.Lost || rec.Value.Server != o.server || rec.Value.Epoch != o.epoch || !change(o.node, &rec.Value) {
					continue
				}
				if err := state.Leases.Put(tx, o.node, rec.Value); err != nil {
					return fmt.Errorf("lease of node %s: %w", o.node, err)
				}
				nodes = append(nodes, o.node)
			}
			return nil
		})
		if err != nil {
			return written, err
		}
		written = append(written, nodes...)
	}
	return written, nil
}

// silence returns how long a node has been silent, and whether this server is responsible for it.
func (l *leases) silence(node, server string, now time.Time) (quiet time.Duration, mine bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	began := l.start
	if server != l.config.Server {
		if began, mine = l.orphans[server]; !mine {
			return 0, false
		}
	}
	heard := l.heard[node]
	if heard.Before(began) {
		heard = began
	}
	return now.Sub(heard), true
}

func (l *leases) lostLately(node string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	since, ok := l.lately[node]
	return ok && now.Sub(since) < l.config.Lease
}

// silent returns the nodes that this server watches and that have been silent for half a lease.
func (l *leases) silent() []string {
	now := time.Now()
	var out []string
	for node, rec := range state.Leases.All(l.state.Snapshot()) {
		if rec.Err != nil || rec.Value.Lost {
			continue
		}
		if quiet, mine := l.silence(node, rec.Value.Server, now); mine && quiet > l.config.Lease/2 {
			out = append(out, node)
		}
	}
	return out
}

// reap removes the instances of nodes that have been lost for too long. It removes nothing during a quarantine.
func (l *leases) reap(ctx context.Context) error {
	if l.state.Snapshot().QuarantineActive() {
		return nil
	}
	for node, rec := range state.Leases.All(l.state.Snapshot()) {
		if rec.Err != nil || !rec.Value.Lost || time.Since(rec.Value.Since) < l.config.ReapAfter {
			continue
		}
		still := func(r state.Reader) bool {
			now, ok := state.Leases.Get(r, node)
			return ok && now.Value.Lost && now.Value.Epoch == rec.Value.Epoch
		}
		err := removeInstances(ctx, l.state, node, func(r state.Reader, _ catalog.InstanceKey) bool { return still(r) })
		if err != nil {
			return err
		}
		_, err = l.state.Update(ctx, func(tx *state.Tx) error {
			if still(tx) {
				state.Leases.Delete(tx, node)
			}
			return nil
		})
		if err != nil {
			return fmt.Errorf("remove the lease of node %s: %w", node, err)
		}
		l.log.InfoContext(ctx, "removed the instances of an unreachable node", slog.String("node", node), slog.Time("lost_since", rec.Value.Since))
	}
	return nil
}
