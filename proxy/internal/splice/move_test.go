package splice_test

import (
	"io"
	"net"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// pipeSide is an in-memory stand-in for a socket.
type pipeSide struct {
	net.Conn
	writeErr error
}

func (s pipeSide) ReadPooled(b sock.BufferSource) (int, error) {
	n, err := s.Read(b.GetBuffer())
	if n == 0 {
		b.PutBuffer()
	}

	return n, err
}

func (s pipeSide) Write(p []byte) (int, error) {
	if s.writeErr != nil {
		return 0, s.writeErr
	}

	return s.Conn.Write(p)
}

func (pipeSide) CloseWrite() error { return nil }

func TestMoveKeepsTheDeadlineForAServersLastWords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, clientSide := net.Pipe()
		server, serverSide := net.Pipe()
		session := splice.New(fakeOwner{}, new(splice.Usage), nil, pipeSide{Conn: clientSide}, pipeSide{serverSide, syscall.EPIPE})

		var (
			tasks  sync.WaitGroup
			steps  []string
			broken bool
		)

		tasks.Go(func() {
			session.Run(&tasks)
			session.After(func() { broken, steps = session.Close(), append(steps, "close") })
			session.After(func() { steps = append(steps, "release") })
		})

		// One pump is blocked in a write, so it notices the move only after the other pump has failed.
		check.Must(io.WriteString(server, "too "))
		synctest.Wait()
		session.Move(&tasks)
		check.Must(io.WriteString(client, "upload"))
		synctest.Wait()
		session.Move(&tasks)

		start := time.Now()
		tasks.Go(func() { _, _ = io.WriteString(server, "large") })

		got := check.Must(io.ReadAll(client))
		tasks.Wait()

		if string(got) != "too large" || !broken || time.Since(start) != time.Second {
			t.Errorf("received %q in %v, and broken is %v", got, time.Since(start), broken)
		}

		if !slices.Equal(steps, []string{"close", "release"}) {
			t.Errorf("the cleanup was %v", steps)
		}
	})
}
