package sock

import (
	"errors"
	"io"
	"syscall"
)

// ReadNow reads the data that has already arrived, and returns 0 and nil if there is none. It ignores deadlines, so a goroutine
// other than the connection's usual reader can call it. The caller must ensure that no other read is in progress.
func (c *Conn) ReadNow(p []byte) (n int, err error) {
	if closed := c.raw.Control(func(fd uintptr) { n, err = recv(fd, p) }); closed != nil {
		return 0, c.rawFailure("raw-control", closed)
	}
	switch {
	case errors.Is(err, syscall.EAGAIN):
		return 0, nil
	case err != nil:
		return 0, c.failure("read", err)
	case n == 0 && len(p) > 0:
		return 0, io.EOF
	}
	return n, nil
}

// WriteNow writes as much of p as there is room for, which may be nothing. Unlike TryWrite, it ignores deadlines. The caller must
// ensure that no other write is in progress.
func (c *Conn) WriteNow(p []byte) (n int, err error) {
	if len(p) == 0 {
		return 0, nil
	}
	if closed := c.raw.Control(func(fd uintptr) { n, err = new(message).send(fd, &[3][]byte{p}) }); closed != nil {
		return 0, c.rawFailure("raw-control", closed)
	}
	if err != nil && !errors.Is(err, syscall.EAGAIN) {
		return 0, c.failure("write", err)
	}
	return n, nil
}
