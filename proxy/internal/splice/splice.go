// Package splice copies the data of TCP sessions between their two sides. It holds no buffer while a session is idle, and uses the
// fastest path that both sides support.
package splice

import (
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// finalWriteTimeout is how long one side may take to accept the data that the other sent before it failed.
const finalWriteTimeout = time.Second

// Owner is the connection that a session belongs to. Both directions call it concurrently.
type Owner interface {
	// Count records n bytes of data. It must not block.
	Count(fromClient bool, n int64)
	// HalfClosed is called after Usage.ClientEnded or Usage.ServerEnded has been set.
	HalfClosed()
	// SavesMemory reports whether the next read should use a small buffer.
	SavesMemory() bool
	// Interrupt unblocks any filters after both sides have been reset.
	Interrupt()
	// FindCause is the last chance to learn why a session broke, before its sides are closed.
	FindCause()
}

// linkSide is a side that can be reset without closing the link underneath it. See meshlink.Session.
type linkSide interface {
	Abort()
	AwaitReset() bool
}

// Session proxies a TCP connection until both directions have closed, each independently. If either fails, both sides are reset so
// that neither mistakes truncated data for a complete stream.
type Session struct {
	Up, Down Pump // from and to the client

	owner    Owner
	usage    *Usage
	pipes    *sock.Pipes
	broken   atomic.Bool
	halfDone atomic.Bool // one pump has stopped copying
	mover    mover
}

// New returns a session that hasn't started. Call Run or run both pumps, and then call Close through After.
func New(owner Owner, usage *Usage, pipes *sock.Pipes, client, server sock.Duplex) *Session {
	s := &Session{owner: owner, usage: usage, pipes: pipes}
	s.Up.init(s, client, server, &s.Down)
	s.Down.init(s, server, client, &s.Up)

	return s
}

// Server returns the side that was dialed.
func (s *Session) Server() sock.Duplex { return s.Up.dst }

// Run proxies the session until it ends or moves. It adds one goroutine to tasks.
func (s *Session) Run(tasks *sync.WaitGroup) {
	done := make(chan struct{})
	tasks.Go(func() {
		defer close(done)
		s.Up.Run()
	})
	s.Down.Run()
	<-done
}

// Run copies one direction until it ends or moves. After a half-close from a link, it returns when the other direction ends.
func (p *Pump) Run() {
	s := p.session

	err := p.copy()
	if errors.Is(err, errInterrupted) {
		p.restart()
		return
	}

	s.pin()
	p.handleResult(err)

	switch last := s.halfDone.Swap(true); {
	case last && s.asLink(p.dst) != nil:
		_ = p.dst.SetReadDeadline(time.Unix(1, 0)) // ends the other pump's forwardLateReset
	case !last && err == nil:
		p.forwardLateReset()
	}
}

// forwardLateReset waits for a reset that follows a half-close.
func (p *Pump) forwardLateReset() {
	s := p.session

	link := s.asLink(p.src)
	if link == nil || !link.AwaitReset() {
		return
	}

	// A reset would discard the end of a complete stream. The application then gets it with its next write instead.
	if socket, ok := sock.Bare(p.dst).(interface{ Unsent() bool }); ok && socket.Unsent() {
		return
	}

	s.broken.Store(true)
	s.abort()
}

// asLink returns a side as a linkSide, or nil. It returns nil if the session has filters, because a filter could still
// be reading when the link's next session starts.
func (s *Session) asLink(side sock.Duplex) linkSide {
	if s.Up.filtered || s.Down.filtered {
		return nil
	}

	link, _ := side.(linkSide)

	return link
}

// handleResult breaks the session if the result of copy is a failure.
func (p *Pump) handleResult(err error) {
	s := p.session

	switch {
	case err == nil, errors.Is(err, errNotNeeded):
	case errors.Is(err, os.ErrDeadlineExceeded) && s.usage.Abandoned.Load():
	case errors.Is(err, errWriteFailed):
		// A server that closes during an upload has often sent an error first. Let the other direction deliver it.
		p.noteWriteError(err)
		s.broken.Store(true)
		by := time.Now().Add(finalWriteTimeout)
		_, _ = p.back.src.SetReadDeadline(by), p.back.dst.SetWriteDeadline(by) // they fail if it is closed
	default:
		s.broken.Store(true)
		s.abort()
	}
}

func (s *Session) abort() {
	for _, side := range [...]sock.Duplex{s.Down.dst, s.Up.dst} {
		if link := s.asLink(side); link != nil {
			link.Abort()
		} else {
			sock.Reset(side)
		}
	}

	s.owner.Interrupt()
}

// Close closes both sides after both pumps have ended, and reports whether the session broke.
func (s *Session) Close() (broken bool) {
	broken = s.broken.Load()
	if broken {
		s.owner.FindCause()
		s.abort()
	}
	_ = s.Down.dst.Close()
	_ = s.Up.dst.Close()

	return broken
}

// fromClient is the bit of Usage.last that is set if the most recent data came from the client.
const fromClient = 1

// Usage tracks the traffic of a TCP session without parsing it. The Owner updates it once per read, and any goroutine may read it.
type Usage struct {
	// last is the connection's age when data was last read, in nanoseconds, with fromClient as the lowest bit. Both are in one word so
	// that a reader never combines the time of one write with the direction of another.
	last atomic.Int64
	// Open is set while the session is forwarding. Once it is set, the fields that describe the connection no longer change.
	Open           atomic.Bool
	Sent, Received atomic.Int64 // bytes from and to the client

	// ClientEnded is set after the client's FIN has been forwarded, and ServerEnded before the server's is.
	ClientEnded, ServerEnded atomic.Bool
	// Abandoned makes an expired read deadline a normal end. The Owner sets it if the side that has ended no longer reads.
	Abandoned atomic.Bool
}

// Touch records activity that isn't a client's data, at the given connection age.
func (u *Usage) Touch(age time.Duration) {
	u.last.Store(int64(age) &^ fromClient)
}

// LastWrite returns how long before age either side last sent data, and whether that side was the client, which may then be waiting for
// a response. Data counts when the proxy reads it, so it may not have been delivered yet.
func (u *Usage) LastWrite(age time.Duration) (idle time.Duration, byClient bool) {
	last := u.last.Load()
	return age - time.Duration(last&^fromClient), last&fromClient != 0
}

// ClientWrote records n bytes from the client at the given connection age.
func (u *Usage) ClientWrote(age time.Duration, n int64) {
	u.last.Store(int64(age) | fromClient)
	u.Sent.Add(n)
}

// ServerWrote records n bytes from the server at the given connection age. If they are the first since the client wrote, it returns the
// time since the client's last write.
func (u *Usage) ServerWrote(age time.Duration, n int64) (responseTime time.Duration, isResponse bool) {
	before := u.last.Swap(int64(age) &^ fromClient)
	u.Received.Add(n)
	took := int64(age) - before&^fromClient
	if before&fromClient == 0 || took < 0 { // negative if both sides wrote at once
		return 0, false
	}
	return time.Duration(took), true
}
