package l7

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// Dialing is how long an exchange has waited for the steps to a new connection.
type Dialing struct {
	Resolve, Connect, TLS time.Duration
}

// DialTrace learns from [PoolConfig.Dial] when its steps begin.
type DialTrace struct{ resolved, tls atomic.Int64 }

type dialTraceKey struct{}

// Context begins a trace, and returns the context for Dial.
func (t *DialTrace) Context(ctx context.Context) context.Context {
	t.resolved.Store(0)
	t.tls.Store(0)
	return context.WithValue(ctx, dialTraceKey{}, t)
}

// Since divides the time from began, a value of [sock.Nanotime], until now.
func (t *DialTrace) Since(began int64) Dialing {
	now, tls := sock.Nanotime(), t.tls.Load()
	if tls == 0 {
		tls = now
	}
	tls = min(max(tls, began), now)
	resolved := min(max(t.resolved.Load(), began), tls)
	return Dialing{Resolve: time.Duration(resolved - began), Connect: time.Duration(tls - resolved), TLS: time.Duration(now - tls)}
}

// Resolved is for [PoolConfig.Dial] to call after it has looked up a name.
func Resolved(ctx context.Context) {
	if t, ok := ctx.Value(dialTraceKey{}).(*DialTrace); ok {
		t.resolved.Store(sock.Nanotime())
	}
}

// BeginTLS is for [PoolConfig.Dial] to call before its handshake.
func BeginTLS(ctx context.Context) {
	if t, ok := ctx.Value(dialTraceKey{}).(*DialTrace); ok {
		t.tls.Store(sock.Nanotime())
	}
}
