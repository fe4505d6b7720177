package meshproxy

import (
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
)

var (
	errReplacing = errors.New("a restart is already in progress: wait for it to finish")
	errEnding    = errors.New("this process is shutting down")
	errReplaced  = errors.New("another process has already taken over from this one")

	errOldSuccessor = errors.New("the installed mesh-proxy is older than 0.7.0, so it cannot take over: install 0.7.0 or later")
)

// successor is a process that has taken over from this one.
type successor struct {
	conn     *feed.TakeoverConn
	reporter *supervisedReporter
}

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

	p.client.Flush(context.Background()) // without an agent, the successor starts from the cache

	conn, started, err := p.startSuccessor()
	if err != nil {
		return 0, err
	}
	next, err := p.handOver(conn)
	if err != nil {
		conn.Close()
		_ = started.Kill() // it fails if the process is gone
		return 0, err
	}
	p.log.Info("new process has taken over", slog.Int("pid", started.Pid))
	p.respawner.handedOver.Store(true)
	p.cache.Release()
	select {
	case <-p.stop: // this process was told to stop, so the successor must stop too
		next.abandon()
		_ = started.Signal(syscall.SIGTERM) // it fails if the process is gone
	default:
		if p.respawner.systemd {
			p.notify("MAINPID=" + strconv.Itoa(started.Pid))
		}
		// Clients reconnect as soon as they learn of the drain. If this process accepted one of those connections, it would keep
		// running for as long as that connection.
		p.plane.StopAccepting()
		p.report(p.replacedStatus()) // before the caller gets a response
		p.replaced <- next
	}
	return started.Pid, nil
}

// abandon releases the resources of a handover that isn't followed by a drain.
func (s successor) abandon() {
	s.conn.Close()
	s.reporter.close()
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
	started, err := p.respawner.start(theirs)
	_ = theirs.Close()
	if err != nil {
		conn.Close()
		return nil, nil, err
	}
	if err := errors.Join(conn.WriteSockets(sockets), conn.WriteStage(feed.StageSockets)); err != nil {
		conn.Close()
		_ = started.Kill() // it fails if the process is gone
		return nil, nil, fmt.Errorf("the new process exited during startup (see this process's log for its output): %w", err)
	}
	return conn, started, nil
}

// handOver waits until the successor is serving. Until the successor is told to serve, the handover can be aborted without side effects.
func (p *process) handOver(conn *feed.TakeoverConn) (next successor, err error) {
	decided := make(chan struct{})
	go func() {
		select {
		case <-p.stop: // this process is stopping, so abort the handover
			conn.Close()
		case <-decided:
		}
	}()
	ready, err := awaitStage(conn, feed.StageReady, startTimeout)
	close(decided)
	if err != nil {
		return next, err
	}

	if !ready.Supervised {
		return next, errOldSuccessor
	}

	reporter, err := p.listenForSupervisor()
	if err != nil {
		return next, err
	}

	next = successor{conn: conn, reporter: reporter}
	resume := dataplane.PauseHolding(p.plane)
	defer func() {
		if err != nil {
			resume()
			next.abandon()
		}
	}()

	if err := conn.WriteStage(feed.StageServe); err != nil {
		return next, fmt.Errorf("the new process exited before it started serving: %w", err)
	}
	_, err = awaitStage(conn, feed.StageServing, serveTimeout)
	return next, err
}

func awaitStage(conn *feed.TakeoverConn, stage feed.Stage, timeout time.Duration) (*feed.Step, error) {
	by := time.Now().Add(timeout)
	for {
		f, _, err := conn.Read(by)
		switch {
		case errors.Is(err, os.ErrDeadlineExceeded):
			return nil, fmt.Errorf("the new process was not %s after %s (see this process's log for its output)", stage, timeout)
		case err != nil:
			return nil, fmt.Errorf("the new process exited before it was %s (see this process's log for its output): %w", stage, err)
		case f.Is(stage):
			return f.Step, nil
		}
	}
}
