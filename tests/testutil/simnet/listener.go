package simnet

import (
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// defaultSilenceTimeout is when Go's default keep-alive probes give up.
const defaultSilenceTimeout = 150 * time.Second

// Listener is a listening socket.
type Listener struct {
	host    *Host
	key     string
	address net.Addr
	changed *sync.Cond

	backlog        []*conn
	closed         bool
	deadline       deadline
	silenceTimeout time.Duration
}

func newListener(host *Host, key string, address net.Addr) *Listener {
	return &Listener{
		host:           host,
		key:            key,
		address:        address,
		changed:        sync.NewCond(&host.network.mu),
		silenceTimeout: defaultSilenceTimeout,
	}
}

// SetSilenceTimeout sets how long new connections survive a partition. It stands in for keep-alive probes and TCP_USER_TIMEOUT on both ends.
func (l *Listener) SetSilenceTimeout(timeout time.Duration) {
	l.changed.L.Lock()
	defer l.changed.L.Unlock()

	l.silenceTimeout = timeout
}

// enqueue creates a connection for Accept, and returns the client's end.
func (l *Listener) enqueue(from *Host, address net.Addr) *conn {
	client := newConn(from, address, l.silenceTimeout)
	server := newConn(l.host, l.address, l.silenceTimeout)
	client.remote, server.remote = server, client

	l.backlog = append(l.backlog, server)
	l.changed.Broadcast()

	return client
}

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	l.changed.L.Lock()
	defer l.changed.L.Unlock()

	for {
		switch {
		case l.closed:
			return nil, socketError("accept", l.address, net.ErrClosed)
		case l.deadline.exceeded():
			return nil, socketError("accept", l.address, os.ErrDeadlineExceeded)
		case len(l.backlog) > 0:
			next := l.backlog[0]
			l.backlog = l.backlog[1:]

			return next, nil
		}

		l.changed.Wait()
	}
}

// SetDeadline is like the method of net.TCPListener.
func (l *Listener) SetDeadline(at time.Time) error {
	l.changed.L.Lock()
	defer l.changed.L.Unlock()

	l.deadline.set(at, l.changed)

	return nil
}

// Close implements net.Listener. It resets the connections that weren't accepted.
func (l *Listener) Close() error {
	l.changed.L.Lock()
	defer l.changed.L.Unlock()

	if l.closed {
		return socketError("close", l.address, net.ErrClosed)
	}

	l.closed = true
	delete(l.host.listeners, l.key)

	for _, c := range l.backlog {
		c.abort(syscall.ECONNABORTED)
	}

	l.changed.Broadcast()

	return nil
}

// Addr implements net.Listener.
func (l *Listener) Addr() net.Addr { return l.address }
