package delivery

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"time"
)

// maxReadAhead is the size of the largest message that a Stream can recognize as one-way.
const maxReadAhead = 64 << 10

// Stream implements Socket for a session that another proxy has already handed over, as at an egress gateway. The link's
// socket doesn't show whether the client has closed, so Stream reads ahead. It is safe for concurrent use.
type Stream struct {
	conn    net.Conn
	stopped chan struct{}

	mu              sync.Mutex
	data            []byte
	lastData, ended time.Time
	err             error // what ended the session
}

// ReadAhead reads from conn until Stop is called.
func ReadAhead(conn net.Conn) *Stream {
	s := &Stream{conn: conn, stopped: make(chan struct{}), lastData: time.Now()}
	go s.read()

	return s
}

func (s *Stream) read() {
	defer close(s.stopped)

	buffer := make([]byte, peekSize)

	for more := true; more; {
		n, err := s.conn.Read(buffer)
		now := time.Now()

		s.mu.Lock()
		if n > 0 {
			s.data, s.lastData = append(s.data, buffer[:n]...), now
		}

		if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
			s.err, s.ended = err, now
		}

		more = err == nil && len(s.data) < maxReadAhead
		s.mu.Unlock()
	}
}

// State implements Socket.
func (s *Stream) State() State {
	s.mu.Lock()
	defer s.mu.Unlock()

	state := State{Closed: s.err != nil, Timed: true, SinceData: time.Since(s.lastData)}
	state.Unread, state.HTTP = classify(s.data[:min(len(s.data), peekSize)])

	if state.Closed {
		state.Reset, state.Lingered = !errors.Is(s.err, io.EOF), s.ended.Sub(s.lastData)
	}

	return state
}

// Stop returns what has been read. The connection's next read continues after it, or reports the session's end again.
func (s *Stream) Stop() []byte {
	// These fail only for a closed connection, which also ends the read.
	_ = s.conn.SetReadDeadline(time.Unix(1, 0))
	<-s.stopped
	_ = s.conn.SetReadDeadline(time.Time{})

	return s.data
}
