package sock

import (
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	// pipeSize is a pipe's capacity, if the kernel allows it to grow.
	pipeSize = 256 << 10
	// maxPipes limits the descriptors and kernel memory that pipes use. Additional connections fall back to copying.
	maxPipes = 16
	// spliceDiscount is how many spliced bytes count as one against a read budget, because they are neither copied nor encrypted.
	spliceDiscount = 4
)

// Pipes move bytes from one socket to another within the kernel, with splice(2). The zero value is ready. It is safe for concurrent use.
type Pipes struct {
	mu   sync.Mutex
	free []pipe // all are empty
	open int
}

// pipe holds a pipe's read end and write end.
type pipe [2]int

func (p *Pipes) get() (one pipe, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.free); n > 0 {
		one, p.free = p.free[n-1], p.free[:n-1]
		return one, true
	}
	if p.open == maxPipes || unix.Pipe2(one[:], unix.O_CLOEXEC|unix.O_NONBLOCK) != nil {
		return one, false
	}
	p.open++
	_, _ = unix.FcntlInt(uintptr(one[0]), unix.F_SETPIPE_SZ, pipeSize) // a smaller pipe works, too
	return one, true
}

// put returns a pipe to the pool. A nonempty pipe is closed instead, so that its bytes can't leak to another connection.
func (p *Pipes) put(one pipe, empty bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if empty {
		p.free = append(p.free, one)
		return
	}
	p.close(one)
}

func (p *Pipes) close(one pipe) {
	_, _ = unix.Close(one[0]), unix.Close(one[1])
	p.open--
}

// Trim closes the pipes that are not in use.
func (p *Pipes) Trim() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, one := range p.free {
		p.close(one)
	}
	p.free = nil
}

// Move copies from src to dst as long as took, which receives the size of each read, returns true. It
// holds no pipe while waiting for src. It also returns without an error when a regular read is
// needed: at EOF, for urgent data, or if no pipe or splice is available.
func (p *Pipes) Move(dst, src *Conn, took func(n int) bool) (readErr, writeErr error) {
	m := &move{pipes: p, budget: &src.budget, buffer: &dst.sendBuffer}
	fill, drain := m.fill, m.drain
	for more := true; more; {
		m.budget.beforeRead()
		if err := src.raw.Read(fill); err != nil {
			return src.rawFailure("raw-read", err), nil
		}
		if m.err != nil {
			return src.failure("read", m.err), nil
		}
		if m.held == 0 {
			break
		}
		m.budget.used += m.held / spliceDiscount
		more = took(m.held)
		err := dst.raw.Write(drain)
		p.put(m.pipe, m.held == 0)
		if err != nil {
			return nil, dst.rawFailure("raw-write", err)
		}
		if m.err != nil {
			return nil, dst.failure("write", m.err)
		}
	}
	return nil, nil
}

// move is the state of a Move. It has a pipe while held is not 0.
type move struct {
	pipes  *Pipes
	budget *readBudget // the source's
	buffer *sendBuffer // the destination's
	pipe   pipe
	held   int
	err    error
}

// fill returns false if the poller must wait for the socket to become readable.
func (m *move) fill(fd uintptr) bool {
	var ok bool
	if m.pipe, ok = m.pipes.get(); !ok {
		return true
	}
	n, errno := splice(int(fd), m.pipe[1], pipeSize)
	if m.held = n; n > 0 {
		return true
	}
	m.pipes.put(m.pipe, true)
	if errno == syscall.EPERM || errno == syscall.ENOSYS || errno == syscall.EINVAL { // splice is blocked by a sandbox
		return true
	}
	if errno != syscall.EAGAIN {
		m.fail(errno)
		return true
	}
	// splice sees nothing past urgent data, however much has arrived. The kernel reports an error only once, even to a peek.
	_, err := peek(fd)
	if err == syscall.EAGAIN { //nolint:errorlint // a raw errno is never wrapped
		*m.budget = readBudget{}
		return false
	}
	m.err = err
	return true
}

// drain returns false if the poller must wait for the socket to become writable.
func (m *move) drain(fd uintptr) bool {
	for m.held > 0 && m.err == nil {
		n, errno := splice(m.pipe[0], int(fd), m.held)
		if errno == syscall.EAGAIN {
			if m.buffer.grow(fd) {
				continue
			}
			return false
		}
		m.held -= n
		m.fail(errno)
	}
	return true
}

func (m *move) fail(errno syscall.Errno) {
	if errno != 0 {
		m.err = errno
	}
}

// splice never blocks, so it uses a raw system call that bypasses the scheduler.
func splice(from, to, limit int) (int, syscall.Errno) {
	for {
		n, _, errno := syscall.RawSyscall6(unix.SYS_SPLICE, uintptr(from), 0, uintptr(to), 0, uintptr(limit), unix.SPLICE_F_NONBLOCK)
		if errno == 0 {
			return int(n), 0
		}
		if errno != syscall.EINTR {
			return 0, errno
		}
	}
}
