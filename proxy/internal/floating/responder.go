package floating

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// ioTimeout limits the wait for a caller's first line, and each write.
	ioTimeout = 5 * time.Second
	// minResponseGap limits the work that one caller can cause.
	minResponseGap = 10 * time.Millisecond
	// reviewInterval is how often a quiet watch is authorized again.
	reviewInterval = time.Second
)

// Responder tells callers which addresses this host has. It follows the host's addresses only while a caller is watching. It is safe
// for concurrent use.
type Responder struct {
	// Follow reports the host's addresses now and after every change, until ctx is done. It is usually FollowHost.
	Follow func(ctx context.Context, report func([]netip.Addr))

	changed changes.Signal

	mu        sync.Mutex
	watches   int
	following *following // nil without watches
	closed    bool
}

// following is one call of Responder.Follow.
type following struct {
	cancel    context.CancelFunc
	done      sync.WaitGroup
	addresses []netip.Addr
	known     bool
}

// Serve responds to one watch until the caller leaves, ctx is done, or allowed returns false. conn must be authenticated. Serve closes it.
func (r *Responder) Serve(ctx context.Context, conn net.Conn, allowed func() bool) {
	lines, stop := make(chan []netip.Addr), make(chan struct{})

	var reader sync.WaitGroup

	reader.Go(func() { receive(conn, lines, stop) })

	defer reader.Wait()
	defer close(stop)
	defer func() { _ = conn.Close() }()

	if !allowed() {
		return
	}

	select {
	case asked, ok := <-lines:
		if ok {
			r.join(ctx)
			defer r.leave()

			r.respond(ctx, conn, asked, lines, allowed)
		}
	case <-time.After(ioTimeout):
	case <-ctx.Done():
	}
}

func (r *Responder) respond(ctx context.Context, conn net.Conn, asked []netip.Addr, pings <-chan []netip.Addr, allowed func() bool) {
	review := time.NewTicker(reviewInterval)
	defer review.Stop()

	var sent []netip.Addr

	for owed := true; ; {
		changed := r.changed.Next()

		held, known, closed := r.held(asked)
		if closed || !allowed() {
			return
		}

		if known && (owed || !slices.Equal(held, sent)) {
			_ = conn.SetWriteDeadline(time.Now().Add(ioTimeout)) // if this fails, so does the write
			if writeAddresses(conn, held) != nil {
				return
			}

			sent, owed = held, false

			retry.Sleep(ctx, minResponseGap)
		}

		select {
		case _, ok := <-pings:
			if !ok {
				return
			}

			owed = true
		case <-changed:
		case <-review.C:
		case <-ctx.Done():
			return
		}
	}
}

// held returns the asked addresses that the host has. known is false until those have been read.
func (r *Responder) held(asked []netip.Addr) (held []netip.Addr, known, closed bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, address := range asked {
		if address.IsGlobalUnicast() && slices.Contains(r.following.addresses, address) {
			held = append(held, address)
		}
	}

	return held, r.following.known, r.closed
}

func (r *Responder) join(ctx context.Context) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.watches++
	if r.following != nil {
		return
	}

	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx)) // later watches share it
	f := &following{cancel: cancel}
	r.following = f

	f.done.Go(func() {
		r.Follow(ctx, func(addresses []netip.Addr) {
			r.mu.Lock()
			f.addresses, f.known = addresses, true
			r.mu.Unlock()

			r.changed.Announce()
		})
	})
}

func (r *Responder) leave() {
	r.mu.Lock()

	f := r.following
	r.watches--

	last := r.watches == 0
	if last {
		r.following = nil
	}

	r.mu.Unlock()

	if last {
		f.cancel()
		f.done.Wait()
	}
}

// Close ends all watches, including later ones, so that their callers reconnect to the next proxy process. It doesn't wait.
func (r *Responder) Close() {
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()

	r.changed.Announce()
}
