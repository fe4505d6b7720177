package l7

import (
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// waitingCall lets a dial that has to queue end early. If it returns waitq.ErrReused, r.freed is the connection to use.
func (r *clientRequest) waitingCall(reuse, mayShare bool) waitq.Call {
	call := waitq.Call{Left: r.clientReset, Waiter: r.waiter()}
	if !reuse {
		return call
	}

	call.Freed = &r.pool.awaitingConn
	if mayShare {
		call.Freed = &r.pool.awaitingAny
	}

	call.Reuse = func() bool {
		r.freed = r.popIdle()
		if r.freed == nil && mayShare {
			if channel := r.pool.cfg.Shared.TakeIdle(); channel != nil {
				r.freed = channel.Conn()
			}
		}

		return r.freed != nil
	}

	return call
}

// waiter returns the exchange's state in wait queues, which all of its attempts share.
func (r *clientRequest) waiter() *waitq.Waiter {
	if r.ex.waiter != nil {
		return r.ex.waiter
	}

	waiter := &waitq.Waiter{}
	r.ex.waiter = waiter

	client, ok := r.ex.Client.(*ServerConn)
	if !ok {
		return waiter
	}

	socket := client.conn.Socket()
	if _, isChannel := socket.(*multiplex.Channel); !isChannel {
		waiter.Client = waitq.Socket{Conn: socket}

		// A Unix socket doesn't show whether its client was silent before it closed.
		waiter.IsHTTP = socket.LocalAddr().Network() == "tcp"
	}

	// A connection counts only once, so that busy keep-alive connections can't keep new ones out.
	if !client.hasDialed.Swap(true) {
		waiter.Backlog, waiter.Lane = r.ex.Conn.Backlog, r.ex.Conn.Lane
	}

	return waiter
}

// sendOnFreed sends the request on the connection that became idle while its dial was queued, or starts over if that is stale.
func (r *clientRequest) sendOnFreed() error {
	conn := r.freed
	r.freed = nil
	r.channel, _ = conn.Socket().(*multiplex.Channel)

	if r.ex.Sender != nil {
		r.ex.Sender.Connected()
	}

	if sent, err := r.sendOnIdle(conn); sent || err != nil {
		return err
	}

	conn.Close()

	return r.connect(true)
}

// clientReset reports whether an HTTP/1 client has reset its connection. One that has closed it still expects its request to be
// delivered, and a Unix socket doesn't distinguish the two. HTTP/2 clients cancel their exchanges instead.
func (r *clientRequest) clientReset() bool {
	client, ok := r.ex.Client.(*ServerConn)
	if !ok {
		return false
	}

	socket := client.conn.Socket()

	return sock.Poll(socket).HungUp && socket.LocalAddr().Network() == "tcp"
}
