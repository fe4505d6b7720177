package multiplex_test

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// addressed is what a stream of frames sends to one channel, whether or not the frames are valid.
type addressed struct {
	data  string
	ended bool
}

// model splits a stream of frames by channel, and lists the IDs of its open frames.
func model(input []byte) (channels map[uint32]addressed, opened []uint32) {
	channels = map[uint32]addressed{}
	for len(input) >= headerSize {
		kind, value, id := input[0], int(binary.BigEndian.Uint32(input)&0xffffff), binary.BigEndian.Uint32(input[4:])
		input = input[headerSize:]
		c, payload := channels[id], input[:min(value, len(input))]
		switch {
		case kind == open, kind == session:
			opened = append(opened, id)
		case kind == end:
			c.ended = true
		case kind == data && !c.ended:
			c.data += string(payload)
		}
		if channels[id] = c; kind == data || kind == cut || kind == session || kind >= 0x80 {
			input = input[len(payload):]
		}
	}
	return channels, opened
}

// received is what a channel has read.
type received struct {
	data []byte
	err  error
}

// check requires that a channel has read only its own bytes, in order, and that a normal end means that none are missing.
func (r *received) check(t *testing.T, id uint32, want addressed) {
	t.Helper()
	if len(r.data) > len(want.data) || string(r.data) != want.data[:len(r.data)] {
		t.Errorf("channel %d read %q, but was sent %q", id, r.data, want.data)
	}
	if r.err == nil && (!want.ended || len(r.data) != len(want.data)) {
		t.Errorf("channel %d ended normally after %q, but was sent %+v", id, r.data, want)
	}
	if r.err != nil && !errors.Is(r.err, multiplex.ErrReset) && !errors.Is(r.err, multiplex.ErrLinkLost) {
		t.Errorf("channel %d failed with %v", id, r.err)
	}
}

// feed sends input in pieces of the given size, lets the other side react to each, and closes the connection.
func feed(w *wire, input []byte, size uint8) {
	for piece := range slices.Chunk(input, int(size)+1) {
		if _, err := w.Write(piece); err != nil {
			break
		}
		synctest.Wait()
	}
	_ = w.Close()
	synctest.Wait()
}

func addSeeds(f *testing.F, start ...[]byte) {
	f.Helper()
	for _, rest := range [][][]byte{
		{frame(data, 3, 1, "one"), frame(data, 3, 2, "two"), frame(end, 0, 1, ""), frame(reset, 0, 1, ""), frame(reset, 0, 2, "")},
		{frame(data, headerSize+1, 1, string(frame(data, 1, 2, "x"))), frame(0x80, 2, 2, "??"), frame(end, 0, 2, "")},
		{frame(end, 0, 1, ""), frame(data, 4, 1, "late")},
		{frame(reset, 0, 1, ""), frame(open, 0, 1, ""), frame(data, 5, 1, "again")},
		{frame(data, window+1, 1, "too much")},
		{frame(credit, 0xffffff, 1, "")},
		{frame(cut, 0, 1, ""), frame(cut, 4, 2, "idle"), frame(data, 1, 2, "x"), frame(reset, 0, 2, "")},
		{frame(data, 1, 9, "x")},
		{frame(session, 17, 5, "\x03sixteen bytes..."), frame(data, 1, 5, "x"), frame(session, 2, 6, "\x02?"), frame(session, 0, 7, "")},
		{frame(session, headerSize, 5, string(frame(end, 0, 1, ""))), frame(session, 1, 5, "\x00")},
		{frame(credit, 4<<20, 1, ""), frame(refund, 0, 1, ""), frame(refund, 1, 2, "")},
		{frame(0x81, 0, 9, ""), frame(0x0d, 0, 1, ""), frame(0x0c, 0, 1, ""), frame(0x0b, 9, 1, "")},
		{frame(goAway, 1, 0, ""), frame(data, 9, 2, "cut")},
	} {
		for _, size := range []uint8{0, headerSize - 1, 255} {
			f.Add(slices.Concat(slices.Concat(start...), slices.Concat(rest...)), size)
		}
	}
}

// FuzzDestination sends arbitrary bytes to the destination's side of a link.
func FuzzDestination(f *testing.F) {
	addSeeds(f, frame(open, 0, 1, ""), frame(open, 0, 2, ""))
	addSeeds(f, frame(session, 1, 1, "\x01"), frame(open, 0, 2, ""))
	f.Fuzz(func(t *testing.T, input []byte, size uint8) {
		synctest.Test(t, func(t *testing.T) {
			near, far := newWires()
			var channels []*received
			l := multiplex.NewLink(far, &sock.MemoryBudget{}, func(c *multiplex.Channel) {
				r := &received{}
				channels = append(channels, r)
				go func() {
					r.data, r.err = io.ReadAll(c)
					_ = c.Close()
				}()
			})
			go func() { _ = l.Run() }()
			go func() { _, _ = io.Copy(io.Discard, near) }()
			feed(near, input, size)
			want, opened := model(input)
			if len(opened) > 64 {
				return // some may have been refused, so channels doesn't line up with opened
			}
			for i, r := range channels {
				r.check(t, opened[i], want[opened[i]])
			}
		})
	})
}

// FuzzMultiplexedCaller sends arbitrary bytes to a caller that has requested a session.
func FuzzMultiplexedCaller(f *testing.F) {
	addSeeds(f)
	addSeeds(f, frame(ready, 0, 1, ""))
	f.Fuzz(func(t *testing.T, input []byte, size uint8) {
		synctest.Test(t, func(t *testing.T) {
			near, far := newWires()
			go func() { _, _ = io.Copy(io.Discard, far) }()

			seat := newGroup(t).Reserve()
			seat.Start(near)
			c := seat.Open(multiplex.Purpose{Session: true})

			var got received
			go func() {
				got.err = c.AwaitAccept(time.Minute)
				if got.err == nil {
					got.data, got.err = io.ReadAll(c)
				}
				c.Finish()
			}()

			feed(far, input, size)
			want, _ := model(input)
			got.check(t, 1, want[1])
		})
	})
}

// FuzzCaller sends arbitrary bytes to a caller that is using channels 1 and 2, and is waiting for channel 3 to be accepted.
func FuzzCaller(f *testing.F) {
	addSeeds(f)
	addSeeds(f, frame(ready, 0, 3, ""))
	f.Fuzz(func(t *testing.T, input []byte, size uint8) {
		synctest.Test(t, func(t *testing.T) {
			near, far := newWires()
			go func() { _, _ = io.Copy(io.Discard, far) }()
			group := multiplex.NewGroup(multiplex.GroupConfig{
				Budget: &sock.MemoryBudget{},
				Bulk:   &multiplex.BulkMeter{},
				Dial: func(_ context.Context, seat *multiplex.Seat) error {
					seat.Start(near)
					return nil
				},
				InFlight: func() int64 { return 0 },
				Queued:   func() int { return 0 },
				Paused:   func(error, time.Duration) {},
			})
			group.Pack()
			for range 4 { // one to dial, and three to open channels
				group.TakePacked()
				synctest.Wait()
			}
			var channels [2]received
			for i := range uint32(2) {
				_, _ = far.Write(frame(ready, 0, i+1, ""))
				synctest.Wait()
				c := group.TakePacked()
				go func() {
					channels[i].data, channels[i].err = io.ReadAll(c)
					_ = c.Close()
				}()
			}
			feed(far, input, size)
			want, _ := model(input)
			for i := range uint32(2) {
				channels[i].check(t, i+1, want[i+1])
			}
			if group.Pack(); group.TakePacked() != nil {
				t.Error("a link that has ended provided a channel")
			}
		})
	})
}
