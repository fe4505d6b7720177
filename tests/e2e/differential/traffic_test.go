//go:build integration

package differential_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

// phase says when work started, relative to the fault.
type phase string

const (
	before phase = "before"
	// onset is the first round of calls under the fault, when no proxy can have noticed it yet.
	onset  phase = "at onset"
	during phase = "during"
	// recovery is a round that a fault starts itself, before it waits for the mesh to notice its end.
	recovery phase = "in recovery"
	after    phase = "after"
	// throughout is the phase of sessions.
	throughout phase = "throughout"
)

// cell is the unit of comparison: what one workload did with one service in one phase.
type cell struct {
	workload string
	service  string
	phase    phase
	pooled   bool
}

func (c cell) String() string { return fmt.Sprintf("%s (%s) %s", c.workload, c.service, c.phase) }

// selector chooses cells. A nil selector chooses none.
type selector func(cell) bool

func (s selector) has(c cell) bool { return s != nil && s(c) }

// outcomes has the first error of each cell, or nil if all of its work succeeded.
type outcomes map[cell]error

var errUnfinished = errors.New("still waiting for a response")

// task is one call or session.
type task struct {
	cell    cell
	started time.Time
	done    chan struct{}
	// These are valid once done is closed.
	err      error
	finished time.Time
}

// traffic runs the workloads over one route. Its methods are for the test's own goroutine.
type traffic struct {
	site      *site
	route     func(service) route
	workloads []workload

	pools map[service]*client
	tasks []*task
}

func newTraffic(s *site, via func(service) route, workloads []workload) *traffic {
	return &traffic{site: s, route: via, workloads: workloads, pools: map[service]*client{}}
}

// startSessions starts the sessions of some workloads. Establishing one counts as a task of the phase before the fault.
func (tr *traffic) startSessions(ctx context.Context, selected []workload, injected, healed <-chan struct{}) {
	for _, w := range selected {
		if w.session == nil {
			continue
		}

		for _, to := range w.services {
			established := make(chan struct{})
			s := session{
				client:      tr.route(to).client(ctx, to),
				control:     tr.site.controlClient(ctx),
				established: sync.OnceFunc(func() { close(established) }),
				injected:    injected,
				healed:      healed,
			}

			running := tr.start(cell{workload: w.name, service: to.name, phase: throughout}, func() error {
				return w.session(ctx, s)
			})
			tr.start(cell{workload: w.name, service: to.name, phase: before}, func() error {
				select {
				case <-established:
					return nil
				case <-running.done:
					return running.err
				}
			})
		}
	}
}

// startCalls starts one call of each workload, without waiting for earlier calls.
func (tr *traffic) startCalls(ctx context.Context, now phase) {
	for _, w := range tr.workloads {
		if w.call == nil {
			continue
		}

		for _, to := range w.services {
			if w.pooled && tr.pools[to] == nil {
				tr.pools[to] = tr.route(to).client(ctx, to)
			}
			pool := tr.pools[to]

			tr.start(cell{workload: w.name, service: to.name, phase: now, pooled: w.pooled}, func() error {
				callCtx, cancel := context.WithCancel(ctx)
				defer cancel()

				if w.pooled {
					return w.call(callCtx, pool)
				}
				return w.call(callCtx, tr.route(to).client(callCtx, to))
			})
		}
	}
}

func (tr *traffic) start(c cell, work func() error) *task {
	started := &task{cell: c, started: time.Now(), done: make(chan struct{})}
	tr.tasks = append(tr.tasks, started)

	go func() {
		defer close(started.done)
		started.err = work()
		started.finished = time.Now()
	}()
	return started
}

// await waits for the selected tasks, up to a deadline. It returns the one that finished last, if any did.
func (tr *traffic) await(deadline time.Time, selected selector) task {
	var last task
	for _, task := range tr.tasks {
		if !selected(task.cell) {
			continue
		}

		select {
		case <-task.done:
			if task.finished.After(last.finished) {
				last = *task
			}
		case <-time.After(time.Until(deadline)):
		}
	}
	return last
}

// outcomes returns the results so far.
func (tr *traffic) outcomes() outcomes {
	results := outcomes{}
	for _, task := range tr.tasks {
		switch {
		case results[task.cell] != nil:
		case isClosed(task.done):
			results[task.cell] = task.err
		default:
			results[task.cell] = errUnfinished
		}
	}
	return results
}
