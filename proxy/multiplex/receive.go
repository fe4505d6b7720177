package multiplex

import (
	"fmt"

	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
)

// decoder is the position in the incoming frames, which a read can split anywhere.
type decoder struct {
	batch  readBatch
	header [headerSize]byte
	filled int      // bytes in header
	left   int      // bytes of the current payload that haven't arrived yet
	target *Channel // receives them; nil to skip them
	isCut  bool     // they are the reason for a cut, not data

	opening uint32 // the channel that they request, or 0
	session []byte // the payload of that session frame so far
}

// readBuffer gives the reader a buffer only while there is data to read.
type readBuffer struct{ *sock.Buffer }

// GetBuffer implements sock.BufferSource.
func (b *readBuffer) GetBuffer() []byte {
	b.Buffer = linkBuffers.Get()
	return b.B
}

// PutBuffer implements sock.BufferSource.
func (b *readBuffer) PutBuffer() {
	b.Release()
	b.Buffer = nil
}

// readLoop reads until an error. It never waits for a channel or for the writer, so a slow channel can't stall the others.
func (l *Link) readLoop() error {
	buf := &readBuffer{}
	for {
		n, err := l.conn.ReadPooled(buf)
		if n > 0 {
			err = l.receive(buf.B[:n])
		}
		if buf.PutBuffer(); err != nil {
			return err
		}
	}
}

// receive handles the next bytes of the link.
func (l *Link) receive(p []byte) error {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.caller != nil {
		l.caller.quietSince = sock.Nanotime()
	}

	l.in.batch = readBatch{number: l.in.batch.number + 1}
	for d := &l.in; len(p) > 0; {
		if d.left > 0 {
			n := min(d.left, len(p))
			if d.opening != 0 {
				l.receiveSession(p[:n])
			} else {
				d.deliver(p[:n], n == len(p))
			}
			p = p[n:]
			continue
		}
		n := copy(d.header[d.filled:], p)
		if d.filled, p = d.filled+n, p[n:]; d.filled < headerSize {
			break
		}
		d.filled = 0
		if err := l.handle(parseHeader(&d.header)); err != nil {
			return err
		}
	}
	if l.out.size > maxBacklog {
		return fmt.Errorf("%w: the remote side keeps sending frames, but doesn't read", ErrProtocol)
	}
	return nil
}

// deliver handles a part of the current payload. It wakes the channel only at the end, so that a message is forwarded in one write.
// endsRead is set if nothing else has arrived after part.
func (d *decoder) deliver(part []byte, endsRead bool) {
	c := d.target
	if d.left -= len(part); d.left == 0 {
		d.target = nil
	}
	if c == nil || c.closed {
		return
	}
	if d.isCut {
		c.cutReason = append(c.cutReason, part...)
		return
	}

	if d.left == 0 {
		part = c.forward(part, endsRead)
		if len(part) == 0 {
			return
		}
	}

	pool := &channelBuffers
	if c.in.size+len(part)+d.left <= messageBuffers.Size {
		pool = &messageBuffers
	}

	c.in.push(pool, part)
	if d.left == 0 {
		c.changed.Broadcast()
	}
}

// receiveSession handles a part of a session frame's payload, and opens the channel at its end.
func (l *Link) receiveSession(part []byte) {
	d := &l.in
	d.session = append(d.session, part...)

	d.left -= len(part)
	if d.left == 0 {
		l.handleOpen(d.opening, Purpose{Session: true, Open: meshlink.ParseOpen(d.session)})
		d.opening, d.session = 0, d.session[:0]
	}
}

// isChannelFrame reports whether a kind of frame applies to an existing channel.
func isChannelFrame(kind byte) bool {
	return kind >= frameReady && kind <= frameCut || kind == frameRefund
}

// handle acts on a frame's header. l.mu must be held.
func (l *Link) handle(h header) error {
	switch {
	case h.kind >= firstOptional:
		l.in.left = h.value
	case h.kind == frameOpen && l.caller == nil && h.channel > l.lastID:
		l.handleOpen(h.channel, Purpose{})
	case h.kind == frameSession && l.caller == nil && h.channel > l.lastID:
		if h.value == 0 || h.value > maxSessionPayload {
			return h.unexpected()
		}
		l.in.left, l.in.opening = h.value, h.channel
	case h.kind == frameGoAway && l.caller != nil && h.value&flagLossy != 0:
		l.leave(ErrLossy)
	case h.kind == frameGoAway && l.caller != nil:
		l.leave(nil)
	case !isChannelFrame(h.kind) || h.channel == 0 || h.channel > l.lastID:
		return h.unexpected()
	default:
		if h.kind == frameData || h.kind == frameCut {
			l.in.left, l.in.isCut = h.value, h.kind == frameCut
		}
		// Frames that were in transit when this side closed their channel are dropped.
		if c := l.channels[h.channel]; c != nil && !c.handle(h) {
			return h.unexpected()
		}
	}
	return nil
}

func (l *Link) handleOpen(id uint32, purpose Purpose) {
	l.lastID = id
	if l.leaving || len(l.channels) >= maxAccepted || purpose.Session && l.sessions >= maxSessions {
		l.send(header{kind: frameReset, channel: id})
		return
	}
	l.accept(l.newChannel(id, purpose))
}

// handle acts on a frame for c, and reports whether it is valid in c's state. The link's lock must be held.
func (c *Channel) handle(h header) bool {
	l := c.link
	switch {
	case c.peerReset:
		return false
	case h.kind == frameReset:
		if c.purpose.Session {
			l.sessions--
		}
		if c.peerReset = true; l.caller != nil && !c.ready {
			l.caller.refused(c)
		}
	case h.kind == frameReady && l.caller != nil && !c.ready:
		c.ready = true
		l.caller.opened(c)
	case !c.ready:
		return false
	case h.kind == frameData && !c.peerEnded && h.value > 0 && h.value <= c.allowed:
		c.allowed -= h.value
		l.in.target = c
		return true
	case h.kind == frameCut && h.value <= maxCutReason:
		if c.cutReason = nil; h.value > 0 {
			l.in.target = c
		}
	case h.kind == frameRefund:
		return l.windows.receiveRefund(c, h.value)
	case h.kind == frameCredit && c.credit+h.value <= maxWindow:
		c.credit += h.value
		l.windows.scheduleRefund(c)
	case h.kind == frameEnd && !c.peerEnded:
		c.peerEnded = true
	default:
		return false
	}
	c.changed.Broadcast()
	return true
}
