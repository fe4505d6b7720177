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

var errUnsupervisedPredecessor = errors.New("cannot take over from the running process: it is older than 0.7.0, or cannot create a socket " +
	"in its state directory; stop and start the mesh-proxy service instead")

// predecessor is the process that this one is taking over from.
type predecessor struct {
	conn    *feed.TakeoverConn
	sockets map[string]*os.File
	metrics *os.File
}

// connectPredecessor receives the sockets from the process that started this one.
func connectPredecessor() (*predecessor, error) {
	conn, err := feed.NewTakeoverConn(os.NewFile(takeoverFD, "takeover"))
	if err != nil {
		return nil, fmt.Errorf("%w: --heir is for internal use by mesh-proxy", err)
	}
	d := &predecessor{conn: conn, sockets: map[string]*os.File{}}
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
		switch {
		case err != nil:
			told <- fmt.Errorf("the parent process exited or stopped waiting: %w", err)
		case !f.Is(feed.StageServe):
			told <- errors.New("the parent process sent an unexpected message")
		case !f.Step.Supervised:
			told <- errUnsupervisedPredecessor
		default:
			told <- nil
		}
	}()
	applied := p.applied
	for {
		select {
		case <-applied:
			applied = nil
			if err := d.conn.WriteStage(feed.StageReady); err != nil {
				return fmt.Errorf("notify the parent process: %w", err)
			}
		case err := <-told:
			return err
		}
	}
}

// serving tells the predecessor that this process is accepting connections, receives its counters, and disconnects.
func (d *predecessor) serving(c *counters) error {
	defer d.conn.Close()

	if err := d.conn.WriteStage(feed.StageServing); err != nil {
		return err
	}

	var history []byte

	for by := time.Now().Add(serveTimeout); ; {
		f, _, err := d.conn.Read(by)
		if err != nil {
			return err
		}
		if f.Counters == nil {
			continue
		}

		history = append(history, f.Counters.Families...)
		if !f.Counters.More {
			return c.inherit(history)
		}
	}
}
