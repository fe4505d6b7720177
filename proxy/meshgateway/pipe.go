package meshgateway

import (
	"net"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/proxy/sock"
)

// linger is how long one direction outlives the other. Proxies close half of a session inside their TLS, so the end of either
// direction is that of the connection. Closing at once could reset it, and lose what is still on its way.
const linger = 5 * time.Second

type buffer [64<<10 + 1]byte

var buffers = sync.Pool{New: func() any { return new(buffer) }}

type stream interface {
	net.Conn
	ReadPooled(b sock.BufferSource) (int, error)
	CloseWrite() error
}

// loan holds a buffer only while there are bytes in it.
type loan struct{ buf *buffer }

// GetBuffer implements sock.BufferSource.
func (l *loan) GetBuffer() []byte {
	l.buf, _ = buffers.Get().(*buffer)
	return l.buf[:]
}

// PutBuffer implements sock.BufferSource.
func (l *loan) PutBuffer() {
	buffers.Put(l.buf)
	l.buf = nil
}

// forward copies one direction. It passes a failure on as an end: the inner TLS tells the two apart.
func forward(dst, src stream, moved prometheus.Counter) {
	var l loan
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
	_ = dst.CloseWrite() // the other direction finds out if it is broken
	until := time.Now().Add(linger)
	_, _ = dst.SetReadDeadline(until), src.SetWriteDeadline(until)
}

func reset(conn *sock.Conn) {
	_ = conn.SetLinger(0) // it fails if the connection is closed
	_ = conn.Close()
}
