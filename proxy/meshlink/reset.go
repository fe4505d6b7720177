package meshlink

import (
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// maxDiscard is how much data may still arrive after a reset. Beyond that, the link is reset to stop the sender.
	maxDiscard = 64 << 10
	// resetWriteTimeout limits the wait for room in the socket, because the remote application may never read.
	resetWriteTimeout = time.Second
)

// ErrReset means that either side has reset the session. The data that was read before it may be incomplete.
var ErrReset = errors.New("the session was reset")

// Abort ends the session abnormally. It interrupts a read at once and a write within a second, and never blocks.
// Call Close after they have returned, which sends the reset frame. If the link can't be kept, Abort resets it.
func (s *Session) Abort() {
	if s.released.Load() || s.aborted.Swap(true) {
		return
	}

	conn := s.link.conn
	if s.failed.Load() || conn.Cause() != nil {
		sock.Reset(conn)
		return
	}

	// These fail only if the link is closed.
	_ = conn.SetReadDeadline(time.Unix(1, 0))
	_ = conn.SetWriteDeadline(time.Now().Add(resetWriteTimeout))
}

// WasReset reports whether the remote side has sent a reset frame.
func (s *Session) WasReset() bool { return s.gotReset.Load() }

// sendReset sends the reset frame of an aborted session, unless it has been sent.
func (s *Session) sendReset() error {
	if s.sentReset.Swap(true) {
		return nil
	}

	s.sentEnd.Store(true)

	err := s.writeLastFrame(frameReset)
	if err != nil {
		sock.Reset(s.link.conn)
	}

	return err
}

// AwaitReset takes the place of Read after io.EOF, and reports whether the remote side then reset the session. It
// returns false when the read deadline passes or anything else arrives, and at once if no reset can follow.
func (s *Session) AwaitReset() bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	l := s.link
	if s.released.Load() || !l.resetMayFollow {
		return false
	}

	if l.awaitBoundary() != nil || !l.skipLateReset() {
		return false
	}

	s.gotReset.Store(true)

	return true
}

// awaitBoundary reads up to the next session frame, without consuming it. Data ahead of it closes the link.
func (l *Link) awaitBoundary() error {
	if l.strayData != nil {
		return l.strayData
	}

	switch n, err := l.conn.ReadPooled(oneByte{}); {
	case n > 0:
		l.strayData = fmt.Errorf("%w: received data outside of a session", ErrProtocol)
		l.Close()

		return l.strayData
	case errors.Is(err, tlsrecord.ErrBoundary):
		return nil
	default:
		return err
	}
}

// skipLateReset consumes the current frame if it is the one reset that may follow an end frame.
func (l *Link) skipLateReset() bool {
	if !l.resetMayFollow || l.boundary.kind != frameReset || l.boundary.flags&flagDone != 0 {
		return false
	}

	l.resetMayFollow = false
	l.conn.Resume()

	return true
}

// finishReset discards the rest of an aborted session, and reports whether the link is ready for another one.
func (s *Session) finishReset(timeout time.Duration) bool {
	l := s.link
	deadline := time.Now().Add(timeout)

	if l.conn.SetDeadline(deadline) != nil || s.Close() != nil {
		return false
	}

	_, _ = io.CopyN(io.Discard, s, maxDiscard+1) // only reaching the remote side's last frame matters
	if !s.complete() {
		return false
	}

	var err error

	switch {
	case s.done.Load():
	case l.role == Caller:
		err = l.expect(frameDone, deadline)
	default:
		err = l.conn.WriteFrame([]byte{frameDone, 0})
	}

	return err == nil && l.conn.SetDeadline(time.Time{}) == nil
}
