package peering

import (
	"context"
	"errors"
	"io"
	"math"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// Frame is for tests that play a peer with faults.
type Frame = frame

var (
	ReadFrame = readFrame
	Clean     = clean
	NoLink    = noLink
)

// SayAndRead is like Say for several batches of frames. It calls read after each, while the stream is open.
func (m *Manager) SayAndRead(ctx context.Context, peer string, batches [][]Frame, read func(batch int)) error {
	rec, _ := state.Pairings.Get(m.cfg.State.Snapshot(), peer)

	w, err := m.dial(ctx, peer, rec.Value, rec.Value.Theirs, rec.Value.Site.Servers)
	if err != nil {
		return err
	}
	defer w.close()

	_ = w.write(Frame{}) // reading tells why it failed

	for i, frames := range batches {
		for _, f := range append(frames, Frame{Pong: math.MaxInt64}, Frame{Ping: 1}) {
			_ = w.write(f)
		}

		for f := (Frame{}); f.Pong != 1; {
			if f, err = w.read(); err != nil {
				return err
			}
		}

		read(i)
	}

	return nil
}

// Say opens a stream, sends frames, and returns once the peer has dealt with all of them, or with its refusal.
func (m *Manager) Say(ctx context.Context, peer string, frames ...Frame) error {
	rec, _ := state.Pairings.Get(m.cfg.State.Snapshot(), peer)
	w, err := m.dial(ctx, peer, rec.Value, rec.Value.Theirs, rec.Value.Site.Servers)
	if err != nil {
		return err
	}
	defer w.close()
	for _, f := range slices.Concat([]Frame{{}}, frames, []Frame{{Ping: 1}}) {
		_ = w.write(f) // reading tells why it failed
	}
	for f := (Frame{}); f.Pong != 1; {
		if f, err = w.read(); err != nil {
			return err
		}
	}

	// The peer closes the connection after it has stored everything.
	for err = w.conn.CloseWrite(); err == nil; {
		_, err = w.read()
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// A Conn is a stream on which a test plays the peer.
type Conn struct{ wire *wire }

// Open opens a stream to a peer.
func (m *Manager) Open(ctx context.Context, peer string) (Conn, error) {
	rec, _ := state.Pairings.Get(m.cfg.State.Snapshot(), peer)

	w, err := m.dial(ctx, peer, rec.Value, rec.Value.Theirs, rec.Value.Site.Servers)
	if err != nil {
		return Conn{}, err
	}

	context.AfterFunc(ctx, w.close)

	return Conn{w}, w.write(Frame{})
}

func (c Conn) Write(frames ...Frame) error { return c.wire.writeAll(frames) }

func (c Conn) Read() (Frame, error) { return c.wire.read() }

// ExhaustBudget makes the next writes for a peer wait.
func (m *Manager) ExhaustBudget(peer string, wait time.Duration) {
	budget := (&stream{Manager: m, peer: peer}).budget()
	for delay := time.Duration(0); delay < wait; {
		delay = budget.Reserve().Delay()
	}
}

// Linger connects to a peer, says nothing, and returns how that has ended.
func (m *Manager) Linger(ctx context.Context, peer string) error {
	rec, _ := state.Pairings.Get(m.cfg.State.Snapshot(), peer)
	w, err := m.dial(ctx, peer, rec.Value, rec.Value.Theirs, rec.Value.Site.Servers)
	if err == nil {
		defer w.close()
		_, err = w.read()
	}
	return err
}

// Export returns what a peer receives about a service.
func (m *Manager) Export(peer string, service catalog.Name) []byte {
	return (&stream{Manager: m, peer: peer}).export(m.cfg.State.Snapshot(), service)
}
