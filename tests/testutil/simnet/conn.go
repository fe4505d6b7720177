package simnet

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/internal/system"
)

// segment is the data of one write, a FIN or a reset.
type segment struct {
	data       []byte
	fin, reset bool
	arrival    time.Time
}

// conn is one end of a connection.
type conn struct {
	host           *Host
	address        net.Addr
	remote         *conn
	silenceTimeout time.Duration
	changed        *sync.Cond

	inbox   []segment   // in flight or unread
	unsent  []segment   // waiting for a partition to end
	silence *time.Timer // runs during a partition
	err     error       // why this end is no longer usable

	readDeadline, writeDeadline deadline
}

func newConn(host *Host, address net.Addr, silenceTimeout time.Duration) *conn {
	c := &conn{host: host, address: address, silenceTimeout: silenceTimeout, changed: sync.NewCond(&host.network.mu)}
	host.network.conns[c] = struct{}{}

	return c
}

func (c *conn) Read(buffer []byte) (int, error) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()

	for {
		switch {
		case c.err != nil:
			return 0, socketError("read", c.remote.address, c.err)
		case c.readDeadline.exceeded():
			return 0, socketError("read", c.remote.address, os.ErrDeadlineExceeded)
		case len(c.inbox) > 0 && c.inbox[0].arrived():
			return c.readSegment(buffer)
		}

		c.changed.Wait()
	}
}

func (s segment) arrived() bool { return !time.Now().Before(s.arrival) }

func (c *conn) readSegment(buffer []byte) (int, error) {
	next := &c.inbox[0]
	if next.fin {
		return 0, io.EOF
	}

	if next.reset {
		return 0, socketError("read", c.remote.address, syscall.ECONNRESET)
	}

	n := copy(buffer, next.data)

	next.data = next.data[n:]
	if len(next.data) == 0 {
		c.inbox = c.inbox[1:]
	}

	return n, nil
}

func (c *conn) Write(data []byte) (int, error) {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()

	last := c.lastReceived()

	switch {
	case c.err != nil:
		return 0, socketError("write", c.remote.address, c.err)
	case c.writeDeadline.exceeded():
		return 0, socketError("write", c.remote.address, os.ErrDeadlineExceeded)
	case last.reset && last.arrived():
		return 0, socketError("write", c.remote.address, syscall.EPIPE)
	case len(data) == 0:
		return 0, nil
	}

	c.unsent = append(c.unsent, segment{data: bytes.Clone(data)})
	c.flush()

	return len(data), nil
}

func (c *conn) lastReceived() segment {
	if len(c.inbox) == 0 {
		return segment{}
	}

	return c.inbox[len(c.inbox)-1]
}

// flush sends the unsent segments, unless the remote host is unreachable.
func (c *conn) flush() {
	network := c.host.network
	if !network.reachable(c.host, c.remote.host) {
		return
	}

	delay := network.delay(c.host, c.remote.host)

	for _, next := range c.unsent {
		switch {
		case c.remote.err == nil:
			c.remote.receive(next, delay)
		case c.lastReceived().fin: // a closed socket responds to data with a reset
			c.receive(segment{reset: true}, 2*delay)
		}
	}

	c.unsent = c.unsent[:0]
	if c.err != nil {
		delete(network.conns, c)
	}
}

func (c *conn) receive(next segment, delay time.Duration) {
	next.arrival = time.Now().Add(delay)
	c.inbox = append(c.inbox, next)
	wakeAt(next.arrival, c.changed)
}

// routeChanged starts the silence timeout when a partition starts, and retransmits when it ends.
func (c *conn) routeChanged() {
	reachable := c.host.network.reachable(c.host, c.remote.host)

	switch {
	case reachable && c.silence != nil:
		c.silence.Stop()
		c.silence = nil
		c.flush()
	case !reachable && c.silence == nil:
		c.silence = time.AfterFunc(c.silenceTimeout, func() {
			c.changed.L.Lock()
			defer c.changed.L.Unlock()

			c.abort(syscall.ETIMEDOUT)
		})
	}
}

// abort fails this end, discards its unsent data, and resets the remote end as soon as it is reachable.
func (c *conn) abort(err error) {
	if c.err == nil {
		c.err = err
	}

	c.unsent = []segment{{reset: true}}
	c.flush()
	c.changed.Broadcast()
}

func (c *conn) Close() error {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()

	if errors.Is(c.err, net.ErrClosed) {
		return socketError("close", c.remote.address, net.ErrClosed)
	}

	if c.err == nil {
		c.unsent = append(c.unsent, segment{fin: true})
	}

	c.err = net.ErrClosed
	c.flush()
	c.changed.Broadcast()

	return nil
}

func (c *conn) LocalAddr() net.Addr  { return c.address }
func (c *conn) RemoteAddr() net.Addr { return c.remote.address }

func (c *conn) SetDeadline(at time.Time) error {
	return errors.Join(c.SetReadDeadline(at), c.SetWriteDeadline(at))
}

func (c *conn) SetReadDeadline(at time.Time) error {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()

	c.readDeadline.set(at, c.changed)

	return nil
}

func (c *conn) SetWriteDeadline(at time.Time) error {
	c.changed.L.Lock()
	defer c.changed.L.Unlock()

	c.writeDeadline.at = at // writes never block, so there is nothing to wake

	return nil
}

// PeerCredentials implements system.CredentialConn. Every simulated process runs as root.
func (c *conn) PeerCredentials() system.Peer { return system.Peer{} }
