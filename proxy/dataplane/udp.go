package dataplane

import (
	"context"
	"io"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/datagram"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// flowIdle is how long an idle flow still receives replies, and how long an idle link stays open (RFC 4787, REQ-5).
	flowIdle = 2 * time.Minute
	// replyGrace is how long a link forwards replies after the caller's last datagram.
	replyGrace = time.Second
	// linkEnd is how long the other proxy may take to end a link.
	linkEnd = 5 * time.Second
)

// Drop reasons that apply only to datagrams.
const (
	ReasonQueueFull  Reason = "queue-full"  // the link is slower than the sender
	ReasonSocketFull Reason = "socket-full" // the proxy is slower than the sender
)

// udpShared is the state that all UDP traffic of a process shares. It also serves the links that other proxies open.
type udpShared struct {
	metrics.Datagrams
	log       *slog.Logger
	dialer    *dial.Dialer
	plan      *activePlan
	telemetry *telemetry
	shutdown  *shutdownPhase
	tasks     *sync.WaitGroup

	budget     datagram.Budget
	flows      atomic.Int64 // to applications
	deliveries sync.Map     // *udpDelivery by the name of its listener
}

func (u *udpShared) drop(direction flow.Direction, reason Reason, n int) {
	if n > 0 {
		u.Dropped.WithLabelValues(string(direction), string(reason)).Add(float64(n))
	}
}

// datagramSocket adapts a UDP socket to the listener table. Close only stops reading, because the
// last flows still send through the socket. The reader closes it afterward.
type datagramSocket struct{ *datagram.Socket }

func (s datagramSocket) Close() error              { return s.Stop() }
func (s datagramSocket) Addr() net.Addr            { return s.LocalAddr() }
func (s datagramSocket) Accept() (net.Conn, error) { return nil, net.ErrClosed }

// fileListener is net.FileListener for every kind.
func fileListener(kind proxy.ListenerKind, file *os.File) (net.Listener, error) {
	if !kind.Datagrams() {
		return listen.Listener(file, keepAliveOf(kind))
	}
	socket, err := datagram.NewSocket(file)
	return datagramSocket{socket}, err
}

// receive is accept for UDP.
func (p *Plane) receive(ctx context.Context, l *listener, socket *datagram.Socket) {
	if l.kind == proxy.ListenDelivery {
		p.udp.serveDelivery(l.name, socket)
	} else {
		newRelay(p, l, socket).run(ctx)
	}
}

// datagramLink is one end of a proxy-to-proxy connection that carries all UDP flows from one service
// to one instance. Policy, metrics and records treat it as a TCP session. Like HTTP, though, it can
// be drained, so it implements httpConn.
type datagramLink struct {
	udp   *udpShared
	conn  *connection
	peer  sock.Duplex
	queue *datagram.Queue
	// take is called for each datagram from the other end.
	take func(id uint32, payload []byte)

	stall         stallGuard
	written, read int64
}

// Drain implements httpConn. Only the caller's end can stop without a loss.
func (l *datagramLink) Drain() {
	if l.conn.direction == flow.Outbound {
		l.queue.Close()
	} else {
		_ = l.queue.Push(datagram.Leave, nil) // or it is ending anyway
	}
}

// Abort implements httpConn.
func (l *datagramLink) Abort(l7.Reason) { l.queue.Close() }

// forwardTraffic runs an open link to its end, and records it.
func (l *datagramLink) forwardTraffic(ctx context.Context) {
	c := l.conn
	c.mu.Lock()
	c.http = l
	c.mu.Unlock()
	if l.udp.shutdown.draining.Load() {
		l.Drain()
	}
	c.telemetry.sessionOpened(c)
	err := l.Serve(ctx)
	c.mu.Lock()
	reason := c.reason
	c.mu.Unlock()
	if reason == "" && err != nil {
		reason = ReasonReset
	}
	left, _ := l.queue.Rest().Count()
	l.udp.drop(c.direction, ReasonReset, left)
	if c.direction == flow.Outbound {
		c.telemetry.sessionEnded(c, l.written, l.read, reason)
	} else {
		c.telemetry.sessionEnded(c, l.read, l.written, reason)
	}
}

// Serve implements httpConn.
func (l *datagramLink) Serve(ctx context.Context) error {
	var writer sync.WaitGroup
	defer l.peer.Close() //nolint:errcheck // both directions have ended
	defer writer.Wait()
	defer l.queue.Close()
	writer.Go(l.write)
	inbound := l.conn.direction == flow.Inbound
	count := l.counter(inbound, &l.read)
	err := datagram.Read(l.peer, func(id uint32, payload []byte) {
		if id != datagram.Leave {
			count(1, len(payload))
			l.take(id, payload)
		} else if !inbound {
			l.Drain()
		}
	})
	if err != nil {
		sock.Reset(l.peer)
	} else if inbound {
		select {
		case <-ctx.Done():
		case <-time.After(replyGrace):
		}
	}
	return err
}

func (l *datagramLink) write() {
	count := l.counter(l.conn.direction == flow.Outbound, &l.written)
	err := l.queue.Pour(func(frames datagram.Frames) error {
		if l.stall.withhold(frames, l.queue) {
			return nil
		}

		n, bytes := frames.Count()
		_ = l.peer.SetWriteDeadline(time.Now().Add(flowIdle)) // by then, the remote side has forgotten every flow
		if _, err := l.peer.Write(frames); err != nil {
			l.udp.drop(l.conn.direction, ReasonReset, n)
			return err
		}
		count(n, bytes)
		return nil
	})
	if err != nil || l.peer.SetDeadline(time.Now().Add(linkEnd)) != nil || l.peer.CloseWrite() != nil {
		sock.Reset(l.peer)
	}
}

// counter returns the counter for either the caller's or the service's datagrams.
func (l *datagramLink) counter(ofCaller bool, total *int64) func(n, bytes int) {
	c, sender, size := l.conn, "service", l.conn.edge.BytesReceived
	if ofCaller {
		sender, size = "caller", c.edge.BytesSent
	}
	carried := l.udp.Carried.WithLabelValues(string(c.direction), sender)
	return func(n, bytes int) {
		c.usage.Touch(time.Since(c.started))
		carried.Add(float64(n))
		size.Add(float64(bytes))
		if *total += int64(bytes); ofCaller {
			c.zone.Add(int64(bytes), 0)
		} else {
			c.zone.Add(0, int64(bytes))
		}
	}
}

// readReceipt returns why the destination's proxy rejected a link, or "".
func readReceipt(opened link.Stream) Reason {
	conn := opened.Conn()

	var receipt [1]byte
	_ = conn.SetReadDeadline(time.Now().Add(link.ReceiptTimeout)) // Read fails, too
	_, err := io.ReadFull(conn, receipt[:])
	switch {
	case link.RefusalOf(opened.Cut()) != nil:
		return ReasonOverload
	case receipt[0] == link.ReceiptDenied:
		return ReasonDenied
	case err != nil || receipt[0] != link.ReceiptAccepted || conn.SetReadDeadline(time.Time{}) != nil:
		return ReasonConnect
	default:
		return ""
	}
}

// sweeping calls sweep periodically until stop is called.
func sweeping(sweep func(now time.Time)) (stop func()) {
	var task sync.WaitGroup
	done := make(chan struct{})
	task.Go(func() {
		for {
			select {
			case <-done:
				return
			case now := <-time.After(sweepInterval):
				sweep(now)
			}
		}
	})
	return func() {
		close(done)
		task.Wait()
	}
}

// stallPoll is how often a UDP link with datagrams to send checks whether it is stalled.
const stallPoll = 50 * time.Millisecond

// stallGuard keeps datagrams out of a link that is retransmitting. TCP would deliver them no sooner, and if the link never recovers,
// only those that were never written can move to another one without the risk of duplicates. The link's writer owns it.
type stallGuard struct {
	link    *liveness.Link // nil at the destination, whose flows end with their link
	checked time.Time
	unsent  datagram.Frames
}

// withhold waits while the link is stalled. If the link's queue closes in the meantime, it adds frames to unsent and returns true.
func (g *stallGuard) withhold(frames datagram.Frames, queue *datagram.Queue) bool {
	if len(g.unsent) == 0 && g.awaitLink(queue) {
		return false
	}

	g.unsent = append(g.unsent, frames...)

	return true
}

func (g *stallGuard) awaitLink(queue *datagram.Queue) (usable bool) {
	if g.link == nil || time.Since(g.checked) < stallPoll {
		return true
	}

	for g.link.Stalled() {
		<-time.After(stallPoll)

		if queue.Closed() {
			return false
		}
	}

	g.checked = time.Now()

	return true
}
