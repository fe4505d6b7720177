package rpc

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

const (
	// reportGap is the batching window for agents' problem reports, so that a fleet-wide failure takes only a few commits.
	reportGap = 250 * time.Millisecond
	// reportRetry is the delay after a failed commit.
	reportRetry = 2 * time.Second
	// opsPerReport is the transaction cost of one report, which touches the node's lease and status.
	opsPerReport = 3
	// maxReport is the size limit for a report's JSON.
	maxReport = 64 << 10
	// reportBytes is an upper bound on the size of a node's status.
	reportBytes = 23 << 10
)

// problemReports buffers agents' reports of host problems until they are written. Only each node's latest report is kept.
type problemReports struct {
	state *state.State
	log   *slog.Logger

	mu     sync.Mutex
	newest map[string]problemReport
	some   chan struct{}
}

type problemReport struct {
	session string
	host    *meshpb.Problems
}

// reportOf returns the report that an agent's Hello includes.
func reportOf(hello *meshpb.Hello) *meshpb.Problems {
	return &meshpb.Problems{List: hello.GetProblems(), OldProxies: hello.GetOldProxies()}
}

func newProblemReports(st *state.State, log *slog.Logger) *problemReports {
	return &problemReports{state: st, log: log, newest: map[string]problemReport{}, some: make(chan struct{}, 1)}
}

func (r *problemReports) add(node, session string, host *meshpb.Problems) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.newest[node] = problemReport{session, host}
	r.wake()
}

func (r *problemReports) wake() {
	select {
	case r.some <- struct{}{}:
	default:
	}
}

func (r *problemReports) take() map[string]problemReport {
	r.mu.Lock()
	defer r.mu.Unlock()
	taken := r.newest
	r.newest = map[string]problemReport{}
	return taken
}

// requeue requeues reports that couldn't be written, unless newer ones have arrived.
func (r *problemReports) requeue(taken map[string]problemReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.Copy(taken, r.newest)
	r.newest = taken
	r.wake()
}

// readProblems parses leniently: an unreadable report counts as no problems.
func readProblems(raw []byte) []catalog.Problem {
	if len(raw) > maxReport {
		return nil
	}
	return causes.DecodeReport(raw)
}

// followProblems writes host problems to the nodes' records, until ctx is done.
func (r *problemReports) followProblems(ctx context.Context) error {
	gap := time.NewTimer(0)
	defer gap.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-gap.C:
		}
		select {
		case <-ctx.Done():
			return nil
		case <-r.some:
		}
		taken, wait := r.take(), reportGap
		if err := r.writeProblems(ctx, taken); err != nil && ctx.Err() == nil {
			r.log.WarnContext(ctx, "failed to record host problems; retrying", slog.Any("error", err))
			r.requeue(taken)
			wait = reportRetry
		}
		gap.Reset(wait)
	}
}

// writeProblems writes the reports that contain a change and come from the agent that holds the node's lease.
func (r *problemReports) writeProblems(ctx context.Context, all map[string]problemReport) error {
	const most = min(store.MaxKeys/opsPerReport, store.MaxBytes/reportBytes)
	for nodes := range slices.Chunk(slices.Sorted(maps.Keys(all)), most) {
		_, err := r.state.Update(ctx, func(tx *state.Tx) error {
			for _, node := range nodes {
				report := all[node]
				lease, held := state.Leases.Get(tx, node)
				status, known := state.NodeStatuses.Get(tx, node)
				if !held || !known || status.Err != nil || lease.Value.Session != report.session {
					continue
				}
				next := withOldProxies(status.Value, report.host.GetOldProxies())
				next.Problems = readProblems(report.host.GetList())
				if slices.Equal(next.Problems, status.Value.Problems) && slices.Equal(next.OldProxies, status.Value.OldProxies) {
					continue
				}

				if err := state.NodeStatuses.Put(tx, node, next); err != nil {
					return fmt.Errorf("status of node %s: %w", node, err)
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
