// Package sock reads and writes stream sockets with less overhead than package net. A [Conn] makes system calls without notifying the
// scheduler, which is safe because its socket is nonblocking. A [DeadlineConn] adds deadlines that don't need a timer operation for
// every read. proxy/DESIGN.md has the measurements.
package sock

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"os"
	"sync/atomic"
	"syscall"
)

// Stream is a nonblocking stream socket, such as a *net.TCPConn or a *net.UnixConn.
type Stream interface {
	net.Conn
	syscall.Conn
	CloseWrite() error
}

// Conn is a stream socket with cheaper reads and writes. All other methods come from the embedded Stream. It supports one concurrent
// reader and one concurrent writer. Create one with [New].
type Conn struct {
	Stream
	raw      syscall.RawConn                // its errors must pass through rawFailure
	original atomic.Pointer[netip.AddrPort] // see OriginalDestination

	// The arguments and results of tryReadFunc for the current read.
	tryReadFunc func(fd uintptr) bool // allocated once, so that reading doesn't allocate
	view        []byte                // to read into, if source is nil
	source      BufferSource
	request     Requester // set until its request has been sent
	received    int
	readErr     error
	emptyReads  uint32
	sizes       messageSizes
	budget      readBudget

	// The same for tryWriteFunc.
	tryWriteFunc func(fd uintptr) bool
	parts        [3][]byte // what is left to write
	waitForRoom  bool
	message      message
	sent         int
	writeErr     error
	sendBuffer   sendBuffer

	// The same for Peek.
	peekFunc func(fd uintptr)
	peeked   int
	peekErr  error
}

// BufferSource provides memory for one read once data is available, so a waiting connection needs no buffer.
type BufferSource interface {
	// GetBuffer returns memory to read into.
	GetBuffer() []byte
	// PutBuffer takes the memory back if nothing was read into it.
	PutBuffer()
}

// Requester sends a request on a connection that was idle, and provides memory for
// the response.
type Requester interface {
	BufferSource
	// SendRequest writes to the connection. It must not read from it. It reports
	// false if there will be no response.
	SendRequest() bool
}

var (
	// ErrStale means that an idle connection can't be reused, because a read would return EOF, an error or unexpected data. No request was sent.
	ErrStale = errors.New("received unexpected data before the request was sent")
	// ErrNotSent means that SendRequest reported false.
	ErrNotSent = errors.New("the request was not sent")
)

// ownStream is a Stream of this package. Bypassing the wrapper that translates its errors saves a call for each read and write.
type ownStream interface {
	unwrapped() syscall.RawConn
	failure(op string, err error) error
}

// New wraps s in a Conn, which takes ownership of it. It does no I/O.
func New(s Stream) *Conn {
	c := &Conn{Stream: s}
	if own, ok := s.(ownStream); ok {
		c.raw = own.unwrapped()
	} else {
		c.raw, _ = s.SyscallConn() // it fails only for a nil connection
	}
	prepare(c.raw)
	c.tryReadFunc, c.tryWriteFunc = c.newTryRead(), c.newTryWrite()
	c.peekFunc = func(fd uintptr) { c.peeked, c.peekErr = peek(fd) }
	return c
}

// Read reads the available data, blocking until there is some.
func (c *Conn) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	c.view = p
	n, err := c.read()
	c.view = nil
	return n, err
}

// ReadPooled is like Read, but reads into a buffer from b.
func (c *Conn) ReadPooled(b BufferSource) (int, error) {
	c.source = b
	n, err := c.read()
	c.source = nil
	return n, err
}

// EmptyReads counts how often ReadPooled found nothing to read and had to wait.
// Only the goroutine that reads may call it.
func (c *Conn) EmptyReads() uint32 { return c.emptyReads }

// RoundTrip sends a request on an idle connection, and reads the beginning of the
// response. This is cheaper than a write and a read, as it doesn't try to read before
// there is a response. It returns [ErrStale] or [ErrNotSent] if no request was sent.
// After a deadline, ReadPooled can read the response.
func (c *Conn) RoundTrip(r Requester) (int, error) {
	c.source, c.request, c.budget = r, r, readBudget{}
	n, err := c.read()
	c.source, c.request = nil, nil
	return n, err
}

func (c *Conn) read() (int, error) {
	c.budget.beforeRead()
	c.received, c.readErr = 0, nil
	err := c.raw.Read(c.tryReadFunc)
	switch {
	case err != nil: // timed out or closed
		return 0, c.rawFailure("raw-read", err)
	case c.readErr == ErrStale, c.readErr == ErrNotSent: //nolint:errorlint // set in tryReadFunc
		return 0, c.readErr
	case c.readErr != nil:
		return 0, c.failure("read", c.readErr)
	case c.received == 0:
		return 0, io.EOF
	}
	c.budget.used += c.received
	c.sizes.noteRead(c.received)
	return c.received, nil
}

// newTryRead returns the callback for reads, which returns false if the poller must wait for the socket to become readable. A method
// value would add a call, and every return after a system call is mispredicted.
func (c *Conn) newTryRead() func(fd uintptr) bool {
	return func(fd uintptr) bool {
		if r := c.request; r != nil {
			c.request = nil
			if _, err := peek(fd); err != syscall.EAGAIN { //nolint:errorlint // a raw errno is never wrapped
				c.readErr = ErrStale
				return true
			}
			if !r.SendRequest() {
				c.readErr = ErrNotSent
				return true
			}
			return false // the poller tracks anything that has arrived since this call started
		}
		if c.source == nil {
			c.received, c.readErr = recv(fd, c.view)
		} else if c.received, c.readErr = recv(fd, c.source.GetBuffer()); c.received == 0 {
			c.source.PutBuffer()
			c.emptyReads++
		}
		if c.readErr == syscall.EAGAIN { //nolint:errorlint // a raw errno is never wrapped
			c.budget = readBudget{}
			return false
		}
		return true
	}
}

// Peek returns 1 if there is data to read, 0 and nil at EOF, and syscall.EAGAIN if a read would
// block. It ignores deadlines. Only one goroutine may call it at a time.
func (c *Conn) Peek() (int, error) {
	if err := c.raw.Control(c.peekFunc); err != nil {
		return 0, c.rawFailure("raw-control", err)
	}
	return c.peeked, c.peekErr
}

// Write writes all of p, or returns the number of bytes written and an error.
func (c *Conn) Write(p []byte) (int, error) {
	n, err := c.Writev(p, nil, nil)
	return int(n), err
}

// Writev writes p, q and r in order, in one system call if the socket has room.
func (c *Conn) Writev(p, q, r []byte) (int64, error) {
	return c.write([3][]byte{p, q, r}, true)
}

// TryWrite writes as much as there is room for. It returns an error only if the
// connection is broken or closed.
func (c *Conn) TryWrite(p []byte) (int, error) {
	n, err := c.write([3][]byte{p}, false)
	return int(n), err
}

func (c *Conn) write(parts [3][]byte, waitForRoom bool) (int64, error) {
	c.waitForRoom = waitForRoom
	c.parts, c.sent, c.writeErr = parts, 0, nil
	err := c.whenWritable(c.tryWriteFunc)
	c.parts, c.message = [3][]byte{}, message{}
	c.sizes.noteWrite(c.sent)
	if err != nil {
		err = c.rawFailure("raw-write", err)
	} else if c.writeErr != nil {
		err = c.failure("write", c.writeErr)
	}
	return int64(c.sent), err
}

// newTryWrite returns the callback for writes, which returns false if the poller must wait for the socket to become writable.
func (c *Conn) newTryWrite() func(fd uintptr) bool {
	return func(fd uintptr) bool {
		for len(c.parts[0])+len(c.parts[1])+len(c.parts[2]) > 0 {
			n, err := c.message.send(fd, &c.parts)
			if err == syscall.EAGAIN { //nolint:errorlint // a raw errno is never wrapped
				if c.sendBuffer.grow(fd) {
					continue
				}
				return !c.waitForRoom
			}
			if err != nil {
				c.writeErr = err
				return true
			}
			c.sent += n
			for i, p := range c.parts {
				m := min(n, len(p))
				c.parts[i] = p[m:]
				n -= m
			}
		}
		return true
	}
}

// SetLinger sets SO_LINGER on a TCP socket. It does nothing for other sockets, which have no reset.
func (c *Conn) SetLinger(sec int) error {
	if l, ok := c.Stream.(interface{ SetLinger(sec int) error }); ok {
		return l.SetLinger(sec)
	}
	return nil
}

// rawFailure translates an error of c.raw to the one that package net would return.
func (c *Conn) rawFailure(op string, err error) error {
	if own, ok := c.Stream.(ownStream); ok {
		return own.failure(op, err)
	}
	return err
}

// failure wraps err in the same way as package net.
func (c *Conn) failure(op string, err error) error {
	return &net.OpError{
		Op: op, Net: c.LocalAddr().Network(), Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: os.NewSyscallError(op, err),
	}
}

// Plain returns c. A type that embeds a Conn thereby allows zero-copy transfers that bypass its own Read and Write.
func (c *Conn) Plain() *Conn { return c }
