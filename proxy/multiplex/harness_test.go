package multiplex_test

import (
	"context"
	"encoding/binary"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// The frames, as DESIGN.md specifies them.
const (
	open = 1 + iota
	ready
	data
	credit
	end
	reset
	cut
	goAway
	session
	refund

	headerSize = 8
	window     = 64 << 10
)

func frame(kind byte, value int, id uint32, payload string) []byte {
	b := binary.BigEndian.AppendUint32(nil, uint32(kind)<<24|uint32(value))
	return append(binary.BigEndian.AppendUint32(b, id), payload...)
}

// wire is an in-memory stand-in for a TLS connection, which lets tests run in a synctest bubble. Each direction is a net.Pipe.
type wire struct {
	net.Conn // for reading
	out      net.Conn
	writes   atomic.Int64
	stalled  atomic.Bool
	stats    atomic.Pointer[sock.PathStats]
}

func newWires() (a, b *wire) {
	a, b = &wire{}, &wire{}
	a.Conn, b.out = net.Pipe()
	b.Conn, a.out = net.Pipe()
	a.stats.Store(&sock.PathStats{})
	b.stats.Store(&sock.PathStats{})
	return a, b
}

func (w *wire) ReadPooled(b sock.BufferSource) (int, error) { return w.Read(b.GetBuffer()) }

func (w *wire) Write(p []byte) (int, error) { return w.out.Write(p) }

func (w *wire) Writev(p, q, r []byte) (int64, error) {
	w.writes.Add(1)
	n, err := w.out.Write(slices.Concat(p, q, r))
	return int64(n), err
}

// TryWritev declines, because a write to a net.Pipe always blocks.
func (*wire) TryWritev(_, _ []byte) (accepted, sent bool) { return false, false }

func (w *wire) CloseWrite() error { return w.out.Close() }

func (w *wire) Close() error {
	_ = w.out.Close()
	return w.Conn.Close()
}

func (w *wire) Undelivered() bool { return w.stalled.Load() }

func (*wire) LimitUnsent(int) {}

func (w *wire) PathStats() (sock.PathStats, bool) { return *w.stats.Load(), true }

// pair is a group and the destination that it dials. It must be used in a synctest bubble.
type pair struct {
	*multiplex.Group
	t         *testing.T
	near, far *wire
	remote    *multiplex.Link
	ended     chan error // the result of remote.Run
	paused    chan error
	dials     atomic.Int64
	inFlight  atomic.Int64
	queued    atomic.Int64
}

// newPair returns a pair whose destination passes each channel to serve, and closes it afterward.
func newPair(t *testing.T, serve func(*multiplex.Channel)) *pair {
	t.Helper()
	p := &pair{t: t, ended: make(chan error, 1), paused: make(chan error, 8)}
	p.near, p.far = newWires()
	p.remote = multiplex.NewLink(p.far, &sock.MemoryBudget{}, func(c *multiplex.Channel) {
		go func() {
			serve(c)
			_ = c.Close()
		}()
	})
	go func() { p.ended <- p.remote.Run() }()
	p.Group = multiplex.NewGroup(multiplex.GroupConfig{
		Budget: &sock.MemoryBudget{},
		Bulk:   &multiplex.BulkMeter{},
		Dial: func(_ context.Context, seat *multiplex.Seat) error {
			if p.dials.Add(1) > 1 {
				return net.ErrClosed
			}

			seat.Start(p.near)

			return nil
		},
		InFlight: p.inFlight.Load,
		Queued:   func() int { return int(p.queued.Load()) },
		Paused:   func(cause error, _ time.Duration) { p.paused <- cause },
	})
	t.Cleanup(func() {
		p.Close()
		_ = p.near.Close()
		_ = p.far.Close()
	})
	return p
}

// tryTake returns a channel, or nil if the group doesn't provide one even after it has had the time to dial and open one.
func (p *pair) tryTake() *multiplex.Channel {
	for range 3 {
		p.Pack()
		if c := p.TakePacked(); c != nil {
			return c
		}
		synctest.Wait()
	}
	return nil
}

func (p *pair) take() *multiplex.Channel {
	p.t.Helper()
	c := p.tryTake()
	if c == nil {
		p.t.Fatal("the group provides no channel")
	}
	return c
}

func echo(c *multiplex.Channel) { _, _ = io.Copy(c, c) }

// exchange sends text to an echo server, and checks the response.
func exchange(t *testing.T, c net.Conn, text string) {
	t.Helper()
	got := make([]byte, len(text))
	_, err := io.WriteString(c, text)
	if err == nil {
		_, err = io.ReadFull(c, got)
	}
	if err != nil || string(got) != text {
		t.Errorf("got %.40q, %v, want %.40q", got, err, text)
	}
}
