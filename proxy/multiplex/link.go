package multiplex

import (
	"errors"
	"io"
	"net"
	"runtime"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// maxQueued is how much may be waiting for the link's writer before writes on channels block.
	maxQueued = 256 << 10
	// sessionQueue replaces maxQueued, maxData and maxUnsent for TCP sessions. They can't leave a link that carries a transfer, so
	// they need a short queue more than they need throughput.
	sessionQueue = 16 << 10
	// maxUnsent limits how much of a transfer the other channels must wait for in the socket.
	maxUnsent = 128 << 10
	// Writes of up to smallWrite have smallReserve in addition, so that they don't compete with transfers for room.
	smallWrite   = 4 << 10
	smallReserve = 128 << 10
	// maxBacklog also covers control frames, which never block. Only a remote side that sends without reading can reach it.
	maxBacklog = 1 << 20
	// closeTimeout is how long a link without channels may take to flush its last frames and see the remote side close.
	closeTimeout = 20 * time.Second
	// sessionCloseTimeout replaces closeTimeout while the last data of a TCP session may be in transit.
	sessionCloseTimeout = 5 * time.Minute
	// finishTimeout is how long a caller waits for the destination to read the rest of a complete session.
	finishTimeout = 30 * time.Second
	// lastReadTimeout is how long the reader may keep going after a write has failed.
	lastReadTimeout = time.Second
)

// The errors of channels whose remote side is gone. They never wrap io.EOF or a timeout, because neither is a normal end or worth a retry.
var (
	ErrReset    = errors.New("the remote proxy reset the channel")
	ErrLinkLost = errors.New("the multiplexed link was closed")
)

// Conn is the connection that a link runs on. It must support one concurrent reader and one concurrent writer.
type Conn interface {
	net.Conn
	ReadPooled(b sock.BufferSource) (int, error)
	Writev(p, q, r []byte) (int64, error)
	// TryWritev is like tlsrecord.Conn.TryWritev, and must not block.
	TryWritev(p, q []byte) (accepted, sent bool)
	CloseWrite() error
	PathStats() (sock.PathStats, bool)
	// LimitUnsent is like sock.Conn.LimitUnsent.
	LimitUnsent(bytes int)
	// Undelivered reports whether the remote host has yet to acknowledge something that was written.
	Undelivered() bool
}

// Link is one side of a multiplexed link. Its methods are safe for concurrent use.
type Link struct {
	conn   Conn
	accept func(*Channel) // nil at the caller
	caller *callerSide    // nil at the destination
	loss   lossMeter      // only the writer uses it, or writeInline while the writer is parked

	// mu guards the fields below, and all of the link's channels. It is never held during I/O that can block.
	mu         sync.Mutex
	channels   map[uint32]*Channel // those that this side hasn't closed
	lastID     uint32              // of the newest channel; IDs are never reused
	sessions   int                 // session channels that neither side has closed
	in         decoder
	out        queue
	inline     inlineWriter
	windows    windows
	blocked    []*Channel // waiting for room in out
	hadSession bool
	messages   int       // data frames in out
	pending    sync.Cond // wakes the writer
	leaving    bool      // the link gets no new channels
	finished   bool      // the link queues no more frames
	writerDone bool      // the writer has flushed the last frame, or has failed
	err        error     // what its channels return once it has ended
}

// NewLink returns the destination's side of a link, which takes ownership of conn. It calls accept for each channel that the caller
// opens. accept must neither block nor use the channel itself, but pass it to a goroutine that eventually closes it. The first read
// or write tells the caller that the channel is ready, and closing it before that refuses it.
func NewLink(conn Conn, budget *sock.MemoryBudget, accept func(*Channel)) *Link {
	l := &Link{conn: conn, accept: accept, loss: lossMeter{next: sock.Nanotime()}, channels: map[uint32]*Channel{}}
	l.pending.L = &l.mu
	l.windows = newWindows(l, budget)
	conn.LimitUnsent(maxUnsent)

	return l
}

// Run serves the link until it ends, and closes its connection. It returns nil after a graceful close. To end the link immediately,
// close the connection.
func (l *Link) Run() error {
	written := make(chan struct{})
	go func() {
		defer close(written)
		l.writeLoop()

		l.mu.Lock()
		defer l.mu.Unlock()
		l.writerDone = true
	}()
	err := l.readLoop()
	l.end(err)
	_ = l.conn.Close() // it may already be closed
	<-written
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// Drain stops the link from getting new channels, and closes it once the existing ones are closed. The caller closes each channel as
// soon as it is idle, so no request is lost. Drain doesn't block.
func (l *Link) Drain() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.leave(nil)
}

// Flushing reports whether the link may have frames that its connection hasn't taken yet.
func (l *Link) Flushing() bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	return !l.writerDone && (l.out.size > 0 || !l.inline.writerParked)
}

// leave implements Drain. cause is nil for a routine close. l.mu must be held.
func (l *Link) leave(cause error) {
	if l.leaving {
		return
	}
	l.leaving = true
	switch {
	case l.caller != nil:
		l.caller.leave(cause)
	case errors.Is(cause, ErrLossy):
		l.send(header{kind: frameGoAway, value: flagLossy})
	default:
		l.send(header{kind: frameGoAway})
	}
	l.finishIfUnused()
}

// finishIfUnused starts the graceful close of a draining link that has no channels left. l.mu must be held.
func (l *Link) finishIfUnused() {
	if l.leaving && len(l.channels) == 0 && !l.finished {
		l.finished = true
		_ = l.conn.SetDeadline(time.Now().Add(l.timeToClose())) // if this fails, so do reads
		l.pending.Signal()
	}
}

// timeToClose returns how long a graceful close may take. A session's data must survive an outage, but an idle link to a dead host
// mustn't hold up a drain. l.mu must be held.
func (l *Link) timeToClose() time.Duration {
	onlyGoAway := l.out.size <= headerSize
	if !onlyGoAway || l.conn.Undelivered() {
		return sessionCloseTimeout
	}

	return closeTimeout
}

// end fails all channels after the reader has stopped because of cause.
func (l *Link) end(cause error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.finished, l.err = true, linkError(cause)
	l.out.discard()
	l.leave(l.err)
	// As with a socket, data that has arrived outlives the remote side, but not a close on this side, such as for a revocation.
	untrusted := errors.Is(cause, net.ErrClosed) || errors.Is(cause, ErrProtocol)
	for _, c := range l.channels {
		if untrusted {
			c.in.discard()
			c.peerEnded = false
		}
		c.changed.Broadcast()
	}
	l.pending.Signal()
}

// send queues a header, unless the link is finished. l.mu must be held.
func (l *Link) send(h header) {
	if l.finished {
		return
	}
	if l.out.size == 0 {
		l.pending.Signal()
	}
	b := h.encode()
	l.out.push(&linkBuffers, b[:])
}

// writeLoop writes batches of frames until the link is finished.
func (l *Link) writeLoop() {
	for {
		next := l.nextBatch()
		if err := next.frames.flush(l.conn); err != nil {
			l.stopWriting()
			return
		}
		if next.last {
			_ = l.conn.CloseWrite() // the reader waits for the remote side to close, or for closeTimeout
			return
		}
		if l.caller != nil && next.messages > 0 {
			l.caller.member.flushed(next.messages)
		}
		if l.loss.lossy(l.conn) {
			l.mu.Lock()
			l.leave(ErrLossy)
			l.mu.Unlock()
		}
	}
}

// batch is what the writer takes out of a link at once.
type batch struct {
	frames   queue
	messages int  // data frames
	last     bool // no more will follow
}

// nextBatch waits for frames, and takes them out of the link.
func (l *Link) nextBatch() batch {
	l.mu.Lock()
	for l.out.size == 0 && !l.finished {
		l.inline.writerParked = true
		l.pending.Wait()
		l.inline.writerParked = false
	}
	l.mu.Unlock()
	runtime.Gosched() // this forms the batch: goroutines that are ready to run add their frames first
	l.mu.Lock()
	defer l.mu.Unlock()

	next := batch{frames: l.out, messages: l.messages, last: l.finished}
	l.out, l.messages = queue{}, 0
	l.inline.noteWrite(next.messages)

	for _, c := range l.blocked {
		c.blocked = false
		c.changed.Broadcast()
	}

	clear(l.blocked)
	l.blocked = l.blocked[:0]

	return next
}

// stopWriting handles a failed write. The reader ends the link, after it has delivered the responses that have already arrived.
func (l *Link) stopWriting() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.finished = true
	l.out.discard()
	l.leave(ErrLinkLost)
	_ = l.conn.SetReadDeadline(time.Now().Add(lastReadTimeout)) // if this fails, so do reads

	for _, c := range l.channels {
		c.changed.Broadcast()
	}
}
