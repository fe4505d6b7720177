package meshproxy

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/proxy/feed"
)

const (
	// maxClosing is how many processes beyond feed.MaxOldProcesses get defaultDeadline. Any more get the deadline of a stop, so that
	// a reload loop can't exhaust the memory.
	maxClosing = 4
	// exitGrace is how long an old process has to exit after the deadline of a stop, before it is killed.
	exitGrace = 2 * time.Second
)

// supervisor is the active process's end of the connections to all old processes. It collects their counters, limits their number,
// and stops them. See proxy/feed/DESIGN.md.
type supervisor struct {
	cfg      config
	version  string
	log      *slog.Logger
	counters *counters
	// report sends this process's state to the agent. It is called with mu held.
	report func(feed.SetTo)

	// readers follow the connected processes, and exiting waits for those that have disconnected.
	readers, exiting sync.WaitGroup

	mu        sync.Mutex
	processes map[string]*oldProcess // by socket name
	full      bool
	missed    bool // an old process may exist that couldn't be adopted
	reported  feed.SetTo
	released  bool // another process supervises them now
}

// oldProcess is a supervised process. supervisor.mu guards it.
type oldProcess struct {
	conn net.Conn
	pid  int
	// replacedAt is zero until the first report, and deadline is zero if there is none.
	replacedAt, deadline time.Time
	drained              bool // as in oldReport
}

func (o *oldProcess) send(message supervisorMessage) {
	_ = writeMessage(o.conn, message) // the reader notices a process that has exited
}

func (o *oldProcess) order(order closeOrder) {
	if at := time.Now().Add(order.Within); o.deadline.IsZero() || at.Before(o.deadline) {
		o.deadline = at
	}

	o.send(supervisorMessage{Close: &order})
}

// adopt connects to every old process that has a socket in the state directory, including any that a crashed main process left.
func (s *supervisor) adopt(ctx context.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()

	entries, err := os.ReadDir(s.cfg.state)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		s.missed = true
		s.log.WarnContext(ctx, "cannot look for old processes; they will close their sessions", slog.Any("error", err))
	}

	s.processes = map[string]*oldProcess{}
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), oldSocketPrefix) && entry.Type() == os.ModeSocket {
			s.connect(ctx, entry.Name())
		}
	}

	for _, name := range s.counters.runningProcesses() {
		if s.processes[name] == nil {
			s.counters.processExited(name)
		}
	}

	s.publish()
}

// connect starts supervising one process. s.mu must be held.
func (s *supervisor) connect(ctx context.Context, name string) {
	path := filepath.Join(s.cfg.state, name)
	dialer := net.Dialer{Timeout: messageTimeout}

	conn, err := dialer.DialContext(ctx, "unix", path)
	if err != nil {
		if errors.Is(err, syscall.ECONNREFUSED) { // the process was killed
			_ = os.Remove(path)
		} else if !errors.Is(err, os.ErrNotExist) {
			s.missed = true
		}
		return
	}

	old := &oldProcess{conn: conn, pid: peerPID(conn)}
	s.processes[name] = old

	known := slices.Contains(s.counters.runningProcesses(), name)
	if !known {
		s.log.InfoContext(ctx, "adopted an old process", slog.Int("pid", old.pid))
	}

	old.send(supervisorMessage{Hello: &supervisorHello{Version: s.version, HasCounters: known}})
	s.readers.Go(func() { s.follow(name, old) })
}

// follow reads a process's reports until it exits or is released.
func (s *supervisor) follow(name string, old *oldProcess) {
	defer func() { _ = old.conn.Close() }()

	for decoder := json.NewDecoder(old.conn); ; {
		var report oldReport
		if decoder.Decode(&report) != nil {
			break
		}

		s.record(name, old, report)
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	delete(s.processes, name)
	if !s.released {
		s.exiting.Go(func() { awaitExit(old.pid, exitGrace) })
		s.counters.processExited(name)
		s.enforceLimit()
		s.publish()
	}
}

func (s *supervisor) record(name string, old *oldProcess, report oldReport) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.released { // the process repeats its report to the next supervisor
		return
	}

	if report.Counters != nil {
		s.counters.setProcess(name, report.Counters)
	}

	old.replacedAt = report.ReplacedAt
	old.drained = report.Drained
	if !report.Deadline.IsZero() {
		old.deadline = report.Deadline
	}

	if report.Final {
		old.send(supervisorMessage{Recorded: true})
	}

	s.enforceLimit()
	s.publish()
}

// publish reports the outlook and the roster to the agent, if they have changed. s.mu must be held.
func (s *supervisor) publish() {
	state := feed.SetTo{To: feed.Active, Roster: s.roster(), Outlook: feed.Outlook{ClosesAtNextUpgrade: s.full}}
	if !reflect.DeepEqual(state, s.reported) {
		s.reported = state
		s.report(state)
	}
}

// roster lists the old processes. s.mu must be held.
func (s *supervisor) roster() *feed.Roster {
	roster := feed.Roster{Complete: !s.missed}

	for _, name := range slices.Sorted(maps.Keys(s.processes)) {
		old, tag := s.processes[name], strings.TrimPrefix(name, oldSocketPrefix)
		if old.replacedAt.IsZero() {
			roster.Complete = false
		}

		if old.drained {
			roster.Drained = append(roster.Drained, tag)
		} else {
			roster.Draining = append(roster.Draining, tag)
		}
	}

	return &roster
}

// enforceLimit closes the processes beyond feed.MaxOldProcesses. Those that were replaced last have the youngest sessions, which are
// the likeliest to belong to a pool that reconnects. s.mu must be held.
func (s *supervisor) enforceLimit() {
	soon := time.Now().Add(defaultDeadline)

	var staying []*oldProcess
	closing := 0
	for _, old := range s.processes {
		switch {
		case old.replacedAt.IsZero():
		case old.deadline.IsZero() || old.deadline.After(soon):
			staying = append(staying, old)
		default:
			closing++
		}
	}

	slices.SortFunc(staying, func(a, b *oldProcess) int { return a.replacedAt.Compare(b.replacedAt) })
	for _, old := range staying[min(len(staying), feed.MaxOldProcesses):] {
		order := closeOrder{Cause: feed.DeadlineProcessLimit, Within: defaultDeadline}
		if closing >= maxClosing {
			order.Within = min(s.cfg.drain, defaultDeadline)
		}

		old.order(order)
		closing++
	}

	full := len(staying) >= feed.MaxOldProcesses
	if full == s.full {
		return
	}

	s.full = full
	if full {
		s.log.Warn("the limit of old processes is reached; the next upgrade or restart will gradually close this process's sessions",
			slog.Int("limit", feed.MaxOldProcesses))
	}
}

// closeAll gives every old process a deadline.
func (s *supervisor) closeAll(order closeOrder) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, old := range s.processes {
		old.order(order)
	}
}

// release disconnects from the old processes, so that the next active process can adopt them. Their counters no longer change.
func (s *supervisor) release() {
	s.mu.Lock()
	s.released = true
	for _, old := range s.processes {
		_ = old.conn.Close()
	}
	s.mu.Unlock()

	s.readers.Wait()
}

// wait blocks until all old processes have exited. It kills any that remain exitGrace after ctx is done.
// The service manager waits only for the active process, so a disconnect isn't enough: an old process still flushes its logs after that.
func (s *supervisor) wait(ctx context.Context) {
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		s.readers.Wait()
		s.exiting.Wait()
	}()

	select {
	case <-exited:
		return
	case <-ctx.Done():
	}

	select {
	case <-exited:
		return
	case <-time.After(exitGrace):
		s.killAll()
	}

	select {
	case <-exited:
	case <-time.After(exitGrace):
	}
}

func (s *supervisor) killAll() {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, old := range s.processes {
		if old.pid <= 0 { // it runs in another PID namespace
			continue
		}

		s.log.Error("killing an old process that did not stop", slog.Int("pid", old.pid))
		if process, err := os.FindProcess(old.pid); err == nil {
			_ = process.Kill() // it fails if the process has just exited
		}
	}
}
