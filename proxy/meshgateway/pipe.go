package meshgateway

import (
	"net"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/proxy/sock"
)

// linger is how long one direction may outlive the other. Proxies half-close sessions inside their TLS, so EOF in either
// direction means that the connection is over. Closing immediately could send a reset, and lose data in transit.
const linger = 5 * time.Second

type buffer [64<<10 + 1]byte

var buffers = sync.Pool{New: func() any { return new(buffer) }}

type stream interface {
	net.Conn
	ReadPooled(b sock.BufferSource) (int, error)
	CloseWrite() error
}

// lazyBuffer holds a buffer only while there are bytes in it.
type lazyBuffer struct{ buf *buffer }

// GetBuffer implements sock.BufferSource.
func (l *lazyBuffer) GetBuffer() []byte {
	l.buf, _ = buffers.Get().(*buffer)
	return l.buf[:]
}

// PutBuffer implements sock.BufferSource.
func (l *lazyBuffer) PutBuffer() {
	buffers.Put(l.buf)
	l.buf = nil
}

// forward copies one direction. It propagates a failure as EOF, because the inner TLS distinguishes the two.
func forward(dst, src stream, moved prometheus.Counter) {
	var l lazyBuffer
	var ended, broken error
	for ended == nil {
		var n int
		if n, ended = src.ReadPooled(&l); n == 0 {
			continue
		}
		if broken == nil {
			moved.Add(float64(n))
			_, broken = dst.Write(l.buf[:n])
		}
		l.PutBuffer()
	}
	_ = dst.CloseWrite() // the other direction will detect a broken connection
	until := time.Now().Add(linger)
	_, _ = dst.SetReadDeadline(until), src.SetWriteDeadline(until)
}
