package meshproxy

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/meshd/meshd/proxy/feed"
)

// metricsSocket is the key of the metrics socket in the map of listener sockets.
const metricsSocket = "@metrics"

// predecessor is the process that this one is taking over from.
type predecessor struct {
	conn    *feed.TakeoverConn
	sockets map[string]*os.File
	metrics *os.File
	// supervised is set if the predecessor reports through its own socket. Otherwise, it keeps reporting on conn until it exits.
	supervised bool
	// part buffers the encoded counters until all of their frames have arrived.
	part []byte
	gone chan struct{}
}

// connectPredecessor receives the sockets from the process that started this one.
func connectPredecessor() (*predecessor, error) {
	conn, err := feed.NewTakeoverConn(os.NewFile(takeoverFD, "takeover"))
	if err != nil {
		return nil, fmt.Errorf("%w: --heir is for internal use by mesh-proxy", err)
	}
	d := &predecessor{conn: conn, sockets: map[string]*os.File{}, gone: make(chan struct{})}
	by := time.Now().Add(serveTimeout)
	for {
		f, files, err := conn.Read(by)
		switch {
		case err != nil:
			return nil, fmt.Errorf("take over from the parent process: %w", err)
		case f.Sockets != nil:
			for i, name := range f.Sockets.Names {
				d.sockets[name] = files[i]
			}
		case f.Is(feed.StageSockets):
			d.metrics = d.sockets[metricsSocket]
			delete(d.sockets, metricsSocket)
			return d, nil
		}
	}
}

// takeOver blocks until this process should start accepting connections. It returns an error if the predecessor will keep serving instead.
func (d *predecessor) takeOver(ctx context.Context, p *process) error {
	defer context.AfterFunc(ctx, d.conn.Close)()
	told := make(chan error, 1)
	go func() {
		f, _, err := d.conn.Read(time.Time{})
		if err == nil && !f.Is(feed.StageServe) {
			err = errors.New("unexpected message")
		}
		if err == nil {
			d.supervised = f.Step.Supervised
		}
		told <- err
	}()
	applied := p.applied
	for {
		select {
		case <-applied:
			applied = nil
			if err := d.conn.WriteStep(feed.Step{To: feed.StageReady, Supervised: true}); err != nil {
				return fmt.Errorf("notify the parent process: %w", err)
			}
		case err := <-told:
			if err != nil {
				return fmt.Errorf("the parent process exited or stopped waiting: %w", err)
			}
			return nil
		}
	}
}

// serving tells the predecessor that this process is accepting connections, and receives its counters.
func (d *predecessor) serving(c *counters) error {
	if err := d.conn.WriteStage(feed.StageServing, 0); err != nil {
		return err
	}
	by := time.Now().Add(serveTimeout)
	for {
		whole, err := d.count(c, by)
		if err != nil || whole {
			return err
		}
	}
}

// count reads one frame, and reports whether it completes the counters.
func (d *predecessor) count(c *counters, by time.Time) (whole bool, err error) {
	f, _, err := d.conn.Read(by)
	if err != nil || f.Counters == nil {
		return false, err
	}
	d.part = append(d.part, f.Counters.Families...)
	if f.Counters.More {
		return false, nil
	}
	received := d.part
	d.part = nil
	if d.supervised {
		return true, c.inherit(received)
	}
	c.set(received, f.Counters.Generations)
	return true, nil
}

// follow receives counter updates from an unsupervised predecessor until it exits.
func (d *predecessor) follow(c *counters) error {
	defer close(d.gone)
	defer d.conn.Close()
	defer c.draining.Store(0)
	for !d.supervised {
		if _, err := d.count(c, time.Time{}); err != nil {
			break // the predecessor has exited
		}
	}
	return nil
}

// chained reports whether this process has an unsupervised predecessor that is still running.
func (p *process) chained() bool {
	if p.predecessor == nil || p.predecessor.supervised {
		return false
	}

	select {
	case <-p.predecessor.gone:
		return false
	default:
		return true
	}
}

// stop tells an unsupervised predecessor to exit within the given time. 0.6.0 heeds only the first call.
func (d *predecessor) stop(within time.Duration) {
	_ = d.conn.WriteStage(feed.StageEnd, within) // it fails if the predecessor is gone or supervised
}

// wait waits until the predecessor is gone, or ctx ends.
func (d *predecessor) wait(ctx context.Context) {
	select {
	case <-d.gone:
	case <-ctx.Done():
	}
	d.conn.Close()
	<-d.gone
}
