package meshproxy

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// adoptionTimeout is how long an old process keeps its sessions without a supervisor.
	adoptionTimeout = 15 * time.Second
	// finalReportTimeout is how long an empty process waits for a supervisor to record its counters.
	finalReportTimeout = 10 * time.Second
)

// backgroundReporter runs a supervisedReporter on its own goroutine, so that an active process that hangs can't delay a drain.
type backgroundReporter struct {
	deadlines chan time.Time // capacity 1
	finished  chan struct{}
}

func reportInBackground(r *supervisedReporter) backgroundReporter {
	b := backgroundReporter{deadlines: make(chan time.Time, 1), finished: make(chan struct{})}
	go func() {
		defer close(b.finished)

		for deadline := range b.deadlines {
			r.report(deadline)
		}
		r.finish()
	}()

	return b
}

func (b backgroundReporter) report(deadline time.Time) {
	select {
	case <-b.deadlines: // superseded
	default:
	}

	b.deadlines <- deadline
}

// finish waits for the final report, until the timeout passes or cancel is closed.
func (b backgroundReporter) finish(timeout time.Duration, cancel <-chan struct{}) {
	close(b.deadlines)

	select {
	case <-b.finished:
	case <-cancel:
	case <-time.After(timeout):
	}
}

// drainEvents carries events from other processes to the drain loop.
type drainEvents struct {
	orders chan closeOrder
	// activeVersions receives the version of each new supervisor.
	activeVersions chan string
}

func newDrainEvents() drainEvents {
	return drainEvents{orders: make(chan closeOrder), activeVersions: make(chan string)}
}

func deliver[T any](ctx context.Context, to chan<- T, event T) {
	select {
	case to <- event:
	case <-ctx.Done():
	}
}

// supervisedReporter is an old process's end of the connection to whichever process is active. Its reports block while the active
// process hangs.
type supervisedReporter struct {
	name     string
	listener net.Listener
	log      *slog.Logger
	counters *counters
	drained  func() bool // see oldReport.Drained
	// connected is signaled after each hello, and recorded when the final report is acknowledged. Their capacity is 1.
	connected, recorded chan struct{}

	mu         sync.Mutex
	replacedAt time.Time
	conn       net.Conn    // nil without a supervisor
	newest     int         // the number of the newest supervisor's connection
	orphaned   *time.Timer // runs while conn is nil
	// reported is the last snapshot that any supervisor received, and upToDate is set if the current one has it.
	reported []byte
	upToDate bool
	// lost is the part of the counters that was reported to a process that crashed. Reporting it again would count it twice.
	lost []byte
}

// listenForSupervisor creates the socket through which later processes find this one.
func (p *process) listenForSupervisor() (*supervisedReporter, error) {
	name := oldSocketPrefix + p.client.Tag()

	var lc net.ListenConfig
	listener, err := lc.Listen(context.Background(), "unix", filepath.Join(p.cfg.state, name))
	if err != nil {
		return nil, fmt.Errorf("cannot create the socket through which the new process supervises this one: %w; "+
			"the state directory must be writable, with a path of at most 94 bytes", err)
	}

	return &supervisedReporter{
		name: name, listener: listener, log: p.log, counters: p.counters, drained: p.drained.Load,
		connected: make(chan struct{}, 1), recorded: make(chan struct{}, 1),
	}, nil
}

// start passes the counters of all processes to the successor, and accepts supervisors from then on. If none connects within
// adoptionTimeout, it delivers unsupervised.
func (r *supervisedReporter) start(ctx context.Context, successor *feed.TakeoverConn, events drainEvents, unsupervised closeOrder) {
	defer successor.Close()

	history, own, err := r.counters.handOver(r.name)
	if err == nil {
		err = successor.WriteCounters(history)
	}
	if err != nil {
		r.log.WarnContext(ctx, "cannot pass counters to the new process", slog.Any("error", err))
	}

	r.replacedAt, r.reported = time.Now(), own

	r.orphaned = time.AfterFunc(adoptionTimeout, func() { deliver(ctx, events.orders, unsupervised) })
	go r.accept(ctx, events)
}

func (r *supervisedReporter) accept(ctx context.Context, events drainEvents) {
	for number := 1; ; number++ {
		conn, err := r.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // out of file descriptors
			if !retry.Sleep(ctx, reportInterval) {
				return
			}
			continue
		}

		go r.follow(ctx, conn, number, events)
	}
}

// follow handles one supervisor's messages until it disconnects. number is the position of conn in the order of acceptance.
func (r *supervisedReporter) follow(ctx context.Context, conn net.Conn, number int, events drainEvents) {
	for decoder := json.NewDecoder(conn); ; {
		var message supervisorMessage
		if decoder.Decode(&message) != nil {
			break
		}

		switch {
		case message.Hello != nil:
			r.attach(conn, number, message.Hello.HasCounters)
			wake(r.connected)
			deliver(ctx, events.activeVersions, message.Hello.Version)
		case message.Close != nil:
			deliver(ctx, events.orders, *message.Close)
		case message.Recorded:
			wake(r.recorded)
		}
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	_ = conn.Close()
	if r.conn == conn {
		r.conn = nil
		r.orphaned.Reset(adoptionTimeout)
	}
}

func wake(signal chan<- struct{}) {
	select {
	case signal <- struct{}{}:
	default:
	}
}

func (r *supervisedReporter) attach(conn net.Conn, number int, hasCounters bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if !hasCounters {
		r.lost = r.reported
	}
	if number < r.newest { // a process that was stalled finds several supervisors in its accept queue
		return
	}
	if r.conn != nil {
		_ = r.conn.Close()
	}

	r.conn, r.newest, r.upToDate = conn, number, false
	r.orphaned.Stop()
}

// report sends the current state. deadline is zero if there is none.
func (r *supervisedReporter) report(deadline time.Time) { r.send(oldReport{Deadline: deadline}) }

func (r *supervisedReporter) send(report oldReport) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.conn == nil {
		return
	}

	report.ReplacedAt = r.replacedAt
	report.Drained = r.drained()

	current, err := r.counters.encode()
	unchanged := r.upToDate && bytes.Equal(current, r.reported)
	if err == nil && !unchanged {
		report.Counters, err = subtractCounters(current, r.lost)
	}
	if err != nil {
		r.log.Warn("cannot report counters to the active process", slog.Any("error", err))
	}

	// A write has no deadline, because a partial message would break the stream.
	if json.NewEncoder(r.conn).Encode(report) == nil && report.Counters != nil {
		r.reported, r.upToDate = current, true
	}
}

// finish sends the final counters and disconnects.
func (r *supervisedReporter) finish() {
	defer r.close()

	timeout := time.After(finalReportTimeout)

	for {
		r.send(oldReport{Deadline: time.Now(), Final: true})

		select {
		case <-r.connected:
		case <-r.recorded:
			return
		case <-timeout:
			return
		}
	}
}

// close removes the socket before it disconnects, so that no supervisor finds a process that another has seen exit.
func (r *supervisedReporter) close() {
	_ = r.listener.Close()

	r.mu.Lock()
	defer r.mu.Unlock()

	if r.conn != nil {
		_ = r.conn.Close()
	}
}
