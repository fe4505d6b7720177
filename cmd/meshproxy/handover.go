package meshproxy

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"syscall"
	"time"

	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// startTimeout is how long a successor has to become ready, and serveTimeout is how long it then has to start serving.
	startTimeout = 30 * time.Second
	serveTimeout = 5 * time.Second
	// maxGenerations limits the number of processes that drain concurrently.
	maxGenerations = 8
	// idleTimeout is how long idle connections stay open after a handover. A client that has been idle this long usually stays idle
	// for as long again.
	idleTimeout = 30 * time.Second
	// reportInterval is how often a draining process reports its remaining connections and sends its counters.
	reportInterval = time.Second
)

var (
	errReplacing = errors.New("a restart is already in progress: wait for it to finish")
	errEnding    = errors.New("this process is shutting down")
	errReplaced  = errors.New("another process has already taken over from this one")
)

// replaceLater calls replace in a new goroutine, and passes the result to done.
func (p *process) replaceLater(done func(pid int, err error)) {
	p.replacements.Go(func() { done(p.replace()) })
}

// replace starts a successor process and returns once it is serving. On error, this process continues to serve.
func (p *process) replace() (pid int, err error) {
	if !p.replacing.TryLock() {
		return 0, errReplacing
	}
	defer p.replacing.Unlock()
	defer func() {
		if err != nil {
			p.log.Error("new process failed to take over; this process will keep serving", slog.Any("error", err))
		}
	}()
	select {
	case <-p.stop:
		return 0, errEnding
	default:
	}
	if p.respawner.handedOver.Load() {
		return 0, errReplaced
	}
	if n := p.counters.draining.Load(); n >= maxGenerations {
		return 0, fmt.Errorf("%d previous processes are still draining: wait for their connections to close, or stop one of the processes", n)
	}

	p.client.Flush(context.Background()) // without an agent, the successor starts from the cache

	conn, successor, err := p.startSuccessor()
	if err != nil {
		return 0, err
	}
	if err := p.handOver(conn); err != nil {
		conn.Close()
		_ = successor.Kill() // it fails if the process is gone
		return 0, err
	}
	p.log.Info("new process has taken over", slog.Int("pid", successor.Pid))
	p.respawner.handedOver.Store(true)
	select {
	case <-p.stop: // this process was told to stop, so the successor must stop too
		_ = successor.Signal(syscall.SIGTERM) // it fails if the process is gone
	default:
		if p.respawner.systemd {
			p.notify("MAINPID=" + strconv.Itoa(successor.Pid))
		}
		// Clients reconnect as soon as they learn of the drain. If this process accepted one of those connections, it would keep
		// running until the handover times out.
		p.plane.StopAccepting()
		draining := feed.SetTo{To: feed.Draining, Open: p.plane.Left()} // reported before the caller gets a response
		if p.cfg.handover > 0 {
			draining.Until = time.Now().Add(p.cfg.handover)
		}
		p.client.Report(draining)
		p.replaced <- conn
	}
	return successor.Pid, nil
}

// startSuccessor starts a new proxy process and passes it all sockets.
func (p *process) startSuccessor() (*feed.TakeoverConn, *os.Process, error) {
	sockets, err := p.plane.Listeners()
	if err != nil {
		return nil, nil, err
	}
	if f := p.scrapes.socket(); f != nil {
		sockets[metricsSocket] = f
	}
	defer func() {
		for _, f := range sockets {
			_ = f.Close()
		}
	}()
	conn, theirs, err := feed.NewTakeoverPair()
	if err != nil {
		return nil, nil, err
	}
	successor, err := p.respawner.start(theirs)
	_ = theirs.Close()
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	if err := errors.Join(conn.WriteSockets(sockets), conn.WriteStage(feed.StageSockets, 0)); err != nil {
		conn.Close()
		_ = successor.Kill() // it fails if the process is gone
		return nil, nil, fmt.Errorf("the new process exited during startup (see this process's log for its output): %w", err)
	}
	return conn, successor, nil
}

// handOver waits until the successor is serving. Until the successor is told to serve, the handover can be aborted without side effects.
func (p *process) handOver(conn *feed.TakeoverConn) (err error) {
	decided := make(chan struct{})
	go func() {
		select {
		case <-p.stop: // this process is stopping, so abort the handover
			conn.Close()
		case <-decided:
		}
	}()
	err = awaitStage(conn, feed.StageReady, startTimeout)
	close(decided)
	if err != nil {
		return err
	}

	resume := dataplane.PauseHolding(p.plane)
	defer func() {
		if err != nil {
			resume()
		}
	}()

	if err := conn.WriteStage(feed.StageServe, 0); err != nil {
		return fmt.Errorf("the new process exited before it started serving: %w", err)
	}
	return awaitStage(conn, feed.StageServing, serveTimeout)
}

func awaitStage(conn *feed.TakeoverConn, stage feed.Stage, timeout time.Duration) error {
	by := time.Now().Add(timeout)
	for {
		f, _, err := conn.Read(by)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
			return fmt.Errorf("the new process was not %s after %s (see this process's log for its output)", stage, timeout)
		case err != nil:
			return fmt.Errorf("the new process exited before it was %s (see this process's log for its output): %w", stage, err)
		case f.Is(stage):
			return nil
		}
	}
}

// drain drains connections after a successor has taken over, and keeps sending it counter updates. finish stops the data plane.
func (p *process) drain(ctx context.Context, conn *feed.TakeoverConn, finish func()) {
	defer conn.Close()
	last := p.passCounters(ctx, conn, nil)
	until, cut := context.WithCancel(ctx)
	defer cut()
	idle := idleTimeout
	if p.cfg.handover > 0 {
		idle = min(idle, p.cfg.handover-p.cfg.handover/10) // before any connection is closed by force
	}
	patient, closeIdle := context.WithTimeout(until, idle)
	defer closeIdle()

	var deadline time.Time // zero means no deadline
	end, announce := time.NewTimer(time.Hour), time.NewTimer(time.Hour)
	end.Stop()
	announce.Stop()
	within := func(d time.Duration) { // moves the deadline earlier
		if at := time.Now().Add(d); deadline.IsZero() || at.Before(deadline) {
			deadline = at
			end.Reset(d)
			announce.Reset(time.Until(p.plane.CloseBy(ctx, at)))
		}
	}
	if p.cfg.handover > 0 {
		within(p.cfg.handover)
	}
	hurry := p.shortenedDrain(until, conn)
	p.log.LogAttrs(ctx, slog.LevelInfo, "draining", slog.Duration("timeout", p.cfg.handover), slog.Int("open", p.plane.Left()))
	drained := make(chan dataplane.Drained, 1)
	go func() {
		result := p.plane.Drain(until, patient)
		if p.predecessor != nil {
			p.predecessor.wait(until)
		}
		drained <- result
	}()
	tick := time.NewTicker(reportInterval)
	defer tick.Stop()
	for {
		p.client.Report(feed.SetTo{To: feed.Draining, Until: deadline, Open: p.plane.Left()})
		select {
		case result := <-drained:
			finish()
			p.passCounters(ctx, conn, last)
			p.log.LogAttrs(ctx, slog.LevelInfo, "drained", slog.Int("open", result.Begun), slog.Int("cut", result.Cut))
			return
		case d := <-hurry:
			dataplane.AnnounceStop(p.plane)
			within(d)
			time.AfterFunc(stopGrace, closeIdle)
		case request := <-p.client.CloseRequests():
			p.log.LogAttrs(ctx, slog.LevelWarn, "closing sessions at the agent's request",
				slog.String("reason", request.Reason), slog.Duration("within", request.Within))
			within(request.Within)
		case <-announce.C:
			if left := p.plane.Left(); left > 0 {
				p.log.LogAttrs(ctx, slog.LevelWarn, "connections from before the restart are still open and will be closed gradually by the drain deadline",
					slog.Int("open", left), slog.Time("at", deadline))
			}
		case <-end.C:
			cut()
		case <-tick.C:
			last = p.passCounters(ctx, conn, last)
		}
	}
}

// shortenedDrain returns a channel that receives the remaining time when a drain must be shortened, either because this process or its
// successor was told to stop, or because the successor exited.
func (p *process) shortenedDrain(ctx context.Context, conn *feed.TakeoverConn) <-chan time.Duration {
	hurry := make(chan time.Duration, 2)
	go func() {
		for {
			f, _, err := conn.Read(time.Time{})
			if err != nil {
				return // the successor is gone, or this process is done
			}
			if f.Is(feed.StageEnd) {
				hurry <- f.Step.Within
				return
			}
		}
	}()
	go func() {
		select {
		case <-ctx.Done():
		case <-p.stop:
			hurry <- p.cfg.drain
		case <-p.respawner.over:
			hurry <- 0 // the service manager won't start a new process until this one exits
		}
	}()
	return hurry
}

// passCounters sends the counters to the successor, unless they equal last, which it already has. It returns the encoded counters.
func (p *process) passCounters(ctx context.Context, conn *feed.TakeoverConn, last []byte) []byte {
	families, err := p.counters.encode()
	if err == nil && last != nil && bytes.Equal(families, last) {
		return last
	}
	if err == nil {
		err = conn.WriteCounters(families, int(p.counters.draining.Load())+1)
	}
	if err != nil {
		p.log.LogAttrs(ctx, slog.LevelDebug, "cannot pass counters to the new process", slog.Any("error", err))
	}
	return families
}
