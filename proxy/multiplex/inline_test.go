package multiplex_test

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// fullWire accepts inline writes as a TLS connection with a full socket does: they go out with the next blocking write.
type fullWire struct {
	*wire
	unsent []byte // it has no lock, so that the race detector finds overlapping writes
	inline atomic.Int64
}

func (w *fullWire) TryWritev(p, q []byte) (accepted, sent bool) {
	w.inline.Add(1)
	w.unsent = slices.Concat(w.unsent, p, q)

	return true, false
}

func (w *fullWire) Writev(p, q, r []byte) (int64, error) {
	p = slices.Concat(w.unsent, p)
	w.unsent = nil

	return w.wire.Writev(p, q, r)
}

// rawSession is a destination's session on channel 1, whose caller the test plays frame by frame.
type rawSession struct {
	*multiplex.Channel
	t    *testing.T
	near *wire
	far  *fullWire
}

func newRawSession(t *testing.T) *rawSession {
	t.Helper()

	near, far := newWires()
	t.Cleanup(func() { _ = near.Close() })

	s := &rawSession{t: t, near: near, far: &fullWire{wire: far}}
	link := multiplex.NewLink(s.far, &sock.MemoryBudget{}, func(c *multiplex.Channel) { s.Channel = c })
	go func() { _ = link.Run() }()

	s.inject(frame(session, 1, 1, "\x00"))
	s.Accept()
	s.expect(frame(ready, 0, 1, ""))

	return s
}

func message(text string) []byte { return frame(data, len(text), 1, text) }

func padding() []byte { return frame(0xff, 0, 0, "") }

// inject delivers frames in one read.
func (s *rawSession) inject(frames ...[]byte) {
	check.Must(s.near.Write(slices.Concat(frames...)))
	synctest.Wait()
}

func (s *rawSession) expect(frames ...[]byte) {
	s.t.Helper()

	want := slices.Concat(frames...)
	got := make([]byte, len(want))
	check.Must(io.ReadFull(s.near, got))

	if !bytes.Equal(got, want) {
		s.t.Fatalf("got %q, want %q", got, want)
	}

	synctest.Wait()
}

func (s *rawSession) send(text string) {
	check.Must(io.WriteString(s, text))
	synctest.Wait()
}

func (s *rawSession) becomeQuiet() {
	for range 8 {
		s.send("queued")
		s.expect(message("queued"))
	}
}

func TestInlineWritesKeepOrderAndYieldToBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newRawSession(t)
		s.becomeQuiet()

		// Nothing reads the link, so the writer blocks with the rest of the first message.
		s.send("one")
		s.send("two")
		s.send("three")
		s.expect(message("one"), padding(), message("two"), message("three"))

		s.becomeQuiet()
		s.send("last")
		check.NoError(t, s.Close())
		s.expect(message("last"), padding(), frame(end, 0, 1, ""), frame(reset, 0, 1, ""))
	})
}

func TestQuietLinkProbesForLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newRawSession(t)
		s.becomeQuiet()
		go func() { _, _ = io.Copy(io.Discard, s.near) }()

		for range 64 {
			s.send("x")
		}

		if s.far.inline.Load() != 62 {
			t.Errorf("%d of 64 writes were inline, want 62", s.far.inline.Load())
		}
	})
}

func TestInlineWriteDetectsLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newRawSession(t)
		s.becomeQuiet()

		time.Sleep(time.Second)
		s.far.stats.Store(&sock.PathStats{Sent: 500, Lost: 5})
		s.send("x")
		s.far.stats.Store(&sock.PathStats{Sent: 500}) // the writer must not be the one that notices

		s.expect(message("x"), padding(), frame(goAway, 1, 0, ""))
	})
}

// recorder is a Forwarder that takes up to room bytes of each message. It logs those in parentheses, and ordinary reads as they are.
type recorder struct {
	room int
	buf  [window]byte
	done chan error

	mu  sync.Mutex
	log string
}

func record(c *multiplex.Channel, room int) *recorder {
	r := &recorder{room: room, done: make(chan error, 1)}

	go func() {
		for {
			n, err := c.ReadOrForward(r)
			if err != nil {
				r.done <- err
				return
			}

			r.add(string(r.buf[:n]))
		}
	}()
	synctest.Wait()

	return r
}

func (r *recorder) add(text string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.log += text
}

func (r *recorder) GetBuffer() []byte { return r.buf[:] }

func (*recorder) PutBuffer() {}

func (r *recorder) Forward(p []byte) int {
	n := min(len(p), r.room)
	r.add("(" + string(p[:n]) + ")")

	return n
}

func TestForwardingKeepsOrder(t *testing.T) {
	large := strings.Repeat("x", 5000)

	for name, test := range map[string]struct {
		reads [][]byte
		want  []string // with one thread, and with several if that differs
	}{
		"whole messages": {[][]byte{message("ab"), message("cd")}, []string{"(ab)(cd)"}},
		"a full socket":  {[][]byte{message("abcde"), message("f")}, []string{"(abc)de(f)"}},
		"a split frame":  {[][]byte{frame(data, 2, 1, "a"), []byte("b")}, []string{"ab"}},
		"a flood":        {[][]byte{slices.Concat(message("a"), message("b"), message("c"))}, []string{"(a)bc", "abc"}},
		"behind bulk":    {[][]byte{slices.Concat(message(large), message("a"))}, []string{large + "a"}},
		"a cut's reason": {[][]byte{frame(cut, 2, 1, "no")}, []string{""}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newRawSession(t)
				r := record(s.Channel, 3)

				for _, read := range test.reads {
					s.inject(read)
				}

				s.inject(frame(end, 0, 1, ""))
				if err := <-r.done; !errors.Is(err, io.EOF) || !slices.Contains(test.want, r.log) {
					t.Errorf("got %.40q, %v, want one of %.40q", r.log, err, test.want)
				}
			})
		})
	}
}

func TestForwardingEndsWithTheRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newRawSession(t)
		r := record(s.Channel, window)

		check.NoError(t, s.SetReadDeadline(time.Now()))
		s.inject(message("a"))

		if err := <-r.done; !errors.Is(err, os.ErrDeadlineExceeded) || r.log != "" {
			t.Errorf("got %q, %v, want only a timeout", r.log, err)
		}
	})
}

func TestForwardingReturnsCredit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		caller, destination := newGroup(t).session()
		r := record(destination, window)

		const messages = 2 * window / 4096
		for range messages {
			check.Must(caller.Write(make([]byte, 4096)))
			synctest.Wait()
		}

		forwarded := strings.Count(r.log, "(")
		if forwarded != messages {
			t.Errorf("forwarded %d messages, want %d", forwarded, messages)
		}

		check.NoError(t, errors.Join(caller.Close(), destination.Close()))
	})
}

func TestChannelIsFlushingUntilTheConnectionTakesItsData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, echo)
		channel := p.take()
		synctest.Wait()

		var unread net.Conn
		p.near.out, unread = net.Pipe()

		check.Must(io.WriteString(channel, "last words"))
		synctest.Wait()

		if !channel.Flushing() {
			t.Error("the channel isn't flushing, although nothing has been read")
		}

		check.Must(unread.Read(make([]byte, window)))
		synctest.Wait()

		if channel.Flushing() {
			t.Error("the channel is still flushing after its data was read")
		}
	})
}

func TestDrainedLinkIsFlushingUntilTheConnectionTakesItsLastFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := newWires()
		defer func() { _ = near.Close() }()

		link := multiplex.NewLink(far, &sock.MemoryBudget{}, func(*multiplex.Channel) {})
		go func() { _ = link.Run() }() // until the test closes the wire

		link.Drain()
		synctest.Wait()

		if !link.Flushing() {
			t.Error("the link isn't flushing, although nothing has been read")
		}

		check.Must(io.ReadAll(near))
		synctest.Wait()

		if link.Flushing() {
			t.Error("the link is still flushing after its last frame was read")
		}
	})
}
