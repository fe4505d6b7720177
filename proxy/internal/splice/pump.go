package splice

import (
	"cmp"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// pumpSize is the copy size for one direction of a TCP session: four TLS records. It doubles after a read of at least half that size.
	pumpSize = 64 << 10
	// bulkSize is the minimum read that switches to splicing through a pipe, if neither side uses TLS. Smaller reads are cheaper to copy.
	bulkSize = 16 << 10
)

// The buffers have one byte more, as the record layer also decrypts the type of the last record into them.
var (
	// Buffers has the regular size. Other code may borrow from it.
	Buffers      = sock.BufferPool{Size: pumpSize + 1}
	smallBuffers = sock.BufferPool{Size: pumpSize/8 + 1}
	largeBuffers = sock.BufferPool{Size: 2*pumpSize + 1}
)

// recordStream is a side that sends TLS records. It may be able to tell an orderly end from a lost connection.
type recordStream interface{ NeedsCloseNotify() bool }

// inlineReader is a side that can hand over messages without waking its reader.
type inlineReader interface {
	ReadOrForward(f multiplex.Forwarder) (int, error)
}

// A Verdict says what a pump does with the result of a read. See Pump.Inspect.
type Verdict uint8

// The verdicts.
const (
	// Stop ends the pump without forwarding anything more. It neither closes a side nor breaks the session.
	Stop Verdict = iota
	// Accept forwards the result, and all later ones without inspection.
	Accept
	// Continue forwards the result, and inspects the next one too.
	Continue
	// Discard drops the data, and inspects the next result.
	Discard
)

// Pump copies one direction of a session.
type Pump struct {
	// Inspect, if set before Run, receives the result of each read before it is forwarded. It must not retain data.
	Inspect func(data []byte, err error) Verdict

	session              *Session
	back                 *Pump // the opposite direction
	src, dst             sock.Duplex
	srcSocket, dstSocket *sock.Conn   // see PlainSocket
	inline               inlineReader // src, if Forward can write to dst
	up                   bool         // from the client
	toRecords            bool         // dst is a recordStream
	filtered             bool

	busy        bool // the last read was large
	interrupted bool // Move has set a deadline that no read has reported yet; mover.mu guards it
	// wasReset is set if a write to src failed with a reset. The kernel reports a reset only once, so a later read sees a plain EOF.
	wasReset atomic.Bool
	writing  sync.Mutex // held from the start of a write to dst until its error has been noted
	buf      *sock.Buffer
	leftover leftover
}

// init selects the fast paths that src and dst support.
func (p *Pump) init(s *Session, src, dst sock.Duplex, back *Pump) {
	*p = Pump{session: s, back: back, up: p == &s.Up, src: src, dst: dst, srcSocket: PlainSocket(src), dstSocket: PlainSocket(dst)}
	_, p.toRecords = dst.(recordStream)

	if _, bare := dst.(*sock.Conn); bare { // Forward would bypass a wrapper's Write
		p.inline, _ = src.(inlineReader)
	}
}

// Filter replaces the source with a wrapper that holds a buffer while it waits. Call it before Run.
func (p *Pump) Filter(src sock.Duplex) {
	p.src, p.filtered = src, true
	p.srcSocket, p.inline = nil, nil
}

var (
	// errNotNeeded means that Inspect returned Stop.
	errNotNeeded = errors.New("this direction of the connection is no longer needed")
	// errWriteFailed is wrapped if a pump can't write.
	errWriteFailed = errors.New("the remote side stopped accepting data")
)

func wrapWriteError(err error) error {
	if err == nil {
		return nil
	}
	return errors.Join(errWriteFailed, err)
}

// Ended reports whether an error is the orderly end of a direction.
func Ended(err error) bool { return errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) }

// GetBuffer implements sock.BufferSource.
func (p *Pump) GetBuffer() []byte {
	pool := &Buffers
	if p.busy && !p.filtered { // a filter keeps the buffer while it waits
		pool = &largeBuffers
	}
	if p.session.owner.SavesMemory() {
		pool = &smallBuffers
	}
	p.buf = pool.Get()
	if p.toRecords {
		return p.buf.B[:pool.Size-1] // one byte more would be a record and a system call of its own
	}
	return p.buf.B
}

// PutBuffer implements sock.BufferSource.
func (p *Pump) PutBuffer() {
	p.buf.Release()
	p.buf = nil
}

// copy copies until src reaches EOF, half-closes dst, and returns nil. Otherwise it returns the error that stopped it.
func (p *Pump) copy() error {
	for {
		n, err := p.read()
		if n == 0 && p.takeInterrupt(err) {
			return errInterrupted
		}
		if p.Inspect != nil {
			var verdict Verdict
			if n, verdict = p.inspect(n, err); verdict == Stop {
				return errNotNeeded
			}
		}
		if n > 0 {
			p.busy = n >= pumpSize/2
			failed := p.write(p.buf.B[:n])
			p.PutBuffer()
			if failed != nil {
				return wrapWriteError(failed)
			}
		}
		if n >= bulkSize && err == nil && p.Inspect == nil {
			err = p.bulk()
		}
		switch {
		case err == nil:
		case p.takeInterrupt(err):
			return errInterrupted
		case Ended(err) && p.closedCleanly():
			return wrapWriteError(p.forwardEnd())
		default:
			return err
		}
	}
}

// inspect passes the result of a read to Inspect, and returns how many of its bytes to forward.
func (p *Pump) inspect(n int, err error) (int, Verdict) {
	var data []byte
	if n > 0 {
		data = p.buf.B[:n]
	}

	verdict := p.Inspect(data, err)
	if verdict == Accept {
		p.Inspect = nil
	}

	if n > 0 && (verdict == Stop || verdict == Discard) {
		p.PutBuffer()
		return 0, verdict
	}

	return n, verdict
}

// forwardEnd half-closes dst, and records that in the Usage.
func (p *Pump) forwardEnd() error {
	s := p.session
	s.pin() // the Owner may set deadlines on a half-closed session

	if p.up {
		defer s.noteEnd(&s.usage.ClientEnded)
	} else {
		s.noteEnd(&s.usage.ServerEnded)
	}

	return p.dst.CloseWrite()
}

func (s *Session) noteEnd(ended *atomic.Bool) {
	ended.Store(true)
	s.owner.HalfClosed()
}

// bulk splices data without copying, if both sides are plain sockets, until reads become small.
func (p *Pump) bulk() error {
	if p.srcSocket == nil || p.dstSocket == nil {
		return nil
	}
	readErr, writeErr := p.session.pipes.Move(p.dstSocket, p.srcSocket, func(n int) bool {
		p.session.owner.Count(p.up, int64(n))
		return n >= bulkSize
	})
	return cmp.Or(readErr, wrapWriteError(writeErr))
}

// PlainSocket returns the socket of a side, or nil if its data is transformed, for example by TLS or a filter.
func PlainSocket(side net.Conn) *sock.Conn {
	if plain, ok := side.(interface{ Plain() *sock.Conn }); ok {
		return plain.Plain()
	}
	return nil
}

// closedCleanly reports whether the EOF read from src was a deliberate close rather than a masked reset.
func (p *Pump) closedCleanly() bool {
	if session, secured := p.src.(recordStream); secured && session.NeedsCloseNotify() {
		return true
	}

	// A write in progress may have consumed the reset. On a socket that has hung up, that write is about to return.
	if !p.back.writing.TryLock() {
		if !sock.Poll(p.back.dst).HungUp {
			return !p.wasReset.Load()
		}

		p.back.writing.Lock()
	}
	defer p.back.writing.Unlock()

	return !p.wasReset.Load()
}

// leftover describes the part of a message that Pump.Forward couldn't write. The pump's next read starts with it.
type leftover struct {
	counted int   // its size; these bytes are already in the counters
	err     error // nil if the socket was merely full
}

// read waits for data from src. Forward may handle any number of messages in the meantime.
func (p *Pump) read() (int, error) {
	if p.inline != nil && p.Inspect == nil {
		return p.inline.ReadOrForward(p)
	}

	return p.src.ReadPooled(p)
}

// Forward implements multiplex.Forwarder.
func (p *Pump) Forward(message []byte) int {
	p.session.owner.Count(p.up, int64(len(message))) // first, or the response could be counted before its request

	p.writing.Lock()
	defer p.writing.Unlock()

	n, err := p.dstSocket.TryWrite(message)
	if err != nil {
		p.noteWriteError(err) // the other pump may run before this one does
	}

	p.leftover = leftover{counted: len(message) - n, err: err}

	return n
}

// write counts the result of a read, and writes it to dst.
func (p *Pump) write(data []byte) error {
	if p.leftover.err != nil {
		return p.leftover.err
	}

	counted := min(p.leftover.counted, len(data))
	p.leftover.counted -= counted

	if len(data) > counted {
		p.session.owner.Count(p.up, int64(len(data)-counted))
	}

	p.writing.Lock()
	defer p.writing.Unlock()

	_, err := p.dst.Write(data)
	if err != nil {
		p.noteWriteError(err)
	}

	return err
}

// noteWriteError keeps the opposite pump from mistaking a reset of dst for a normal end.
func (p *Pump) noteWriteError(err error) {
	p.back.wasReset.Store(!errors.Is(err, syscall.EPIPE)) // EPIPE follows an orderly end
}
