package l7

import (
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/sock"
)

// safeIdle is how long a connection can be idle before its server might close it. Servers count keep-alive timeouts in whole
// seconds, and many default to only two or five.
const safeIdle = 900 * time.Millisecond

// popIdle returns an idle connection that any client may use, or nil if the request should dial.
//
// A request fails if it arrives just as the server's keep-alive timeout expires, and there is no proof that the server didn't
// process it. So a request that can't be repeated avoids connections that might be about to expire. TLS connections are exempt: a
// handshake is expensive, and other proxies keep idle connections longer than we do.
func (r *clientRequest) popIdle() *sock.DeadlineConn {
	c := r.pool.take(nil)
	for c.DeadlineConn != nil && sock.Suspect(c.Socket()) {
		c.Close()
		c = r.pool.take(nil)
	}

	if c.DeadlineConn == nil || !r.pool.serverExpires.Load() || c.TLS() || r.repeatable() || sock.Nanotime()-c.since < int64(safeIdle) {
		return c.DeadlineConn
	}
	c.Close()
	return nil
}

// repeatable reports whether the request is a GET, HEAD or OPTIONS without a body.
func (r *clientRequest) repeatable() bool {
	// An upgrade's Body is the data after the switch, none of which has been read yet.
	noBody := r.ex.Body == nil || r.ex.Upgrade != "" && len(r.ex.UpgradeBody) == 0
	return noBody && http1.Repeatable(r.ex.Request.Method)
}

// noteKeepAlive checks whether the first response on a connection announces a keep-alive timeout.
func (r *clientRequest) noteKeepAlive() {
	if r.reused {
		return
	}
	if _, ok := r.parser.Fields.Known(http1.KeepAlive); ok {
		r.pool.serverExpires.Store(true)
	}
}

// keepAliveClose is the [ResponseHead.KeepAlive] of a response that ends its connection.
const keepAliveClose = "close"

// announcedKeepAlive returns the [ResponseHead.KeepAlive] of a final head that still has its hop-by-hop fields.
func (r *clientRequest) announcedKeepAlive(framing http1.Framing) []byte {
	if !r.parser.KeepAlive || framing == http1.UntilClose {
		return []byte(keepAliveClose)
	}

	value, _ := r.parser.Fields.Known(http1.KeepAlive)

	return value
}
