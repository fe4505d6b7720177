package synhold

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// The messages between a Gate and a Responder. A request is one byte and the logged SYN. Every request gets a one-byte confirmation.
const (
	requestAccept = 'a'
	requestRefuse = 'r'
	// requestBlocked has no SYN, and ends the lease with ErrBlocked.
	requestBlocked = 'b'
	// noticeStopping takes the place of a confirmation, and asks the Gate to finish its calls and end the lease.
	noticeStopping = 's'
	// noticeStalled precedes noticeStopping if the Gate has fallen behind.
	noticeStalled = 'p'
	// noticeBlocked replaces the last confirmation if the firewall rejected the SYN.
	noticeBlocked = 'x'
)

// lossReportTimeout is how long a Gate may take to report a lost SYN. It covers the client's first two retransmissions.
const lossReportTimeout = 3500 * time.Millisecond

// stallTimeout is how long a Gate may leave the log unread. Held clients back off, and could time out although the kernel's backlog
// has room for them.
const stallTimeout = time.Second

// stallGrace is how long a Gate that has fallen behind gets to release its calls.
const stallGrace = 5 * time.Second

// ErrStalled means that the Gate has stopped reading the log.
var ErrStalled = errors.New("the proxy is paused or overloaded")

// ErrNoCapability means that the process may not open raw sockets.
var ErrNoCapability = errors.New("the agent lacks CAP_NET_RAW")

// ErrBlocked means that a SYN that was sent again didn't reach the listener.
var ErrBlocked = errors.New("the firewall drops the agent's packets on the loopback interface")

// Responder is the agent's side of a Lease. It trusts the proxy with nothing: it builds each packet from validated fields, and sends it
// only between a loopback address and the source address of captured connections.
type Responder struct {
	via   []netip.Addr
	proxy *os.File
	log   *os.File // a duplicate of the proxy's, which is never read
	raw   rawSockets

	firstSYN atomic.Pointer[time.Time]
}

// Open returns both sides of a new lease for the calling thread's network namespace. via are the source addresses of captured
// connections. It requires CAP_NET_ADMIN and CAP_NET_RAW, and fails while another lease exists there.
func Open(via []netip.Addr) (*Responder, Lease, error) {
	raw, err := openRawSockets(via)
	if err != nil {
		return nil, Lease{}, err
	}

	log, err := openLog()
	if err != nil {
		raw.close()
		return nil, Lease{}, err
	}

	ours, theirs, err := openChannel()
	if err != nil {
		raw.close()
		return nil, Lease{}, errors.Join(err, log.Close())
	}

	lease := Lease{Log: log, Agent: theirs}

	watched, err := duplicate(log)
	if err != nil {
		raw.close()
		lease.Close()

		return nil, Lease{}, errors.Join(err, ours.Close())
	}

	return &Responder{via: via, proxy: ours, log: watched, raw: raw}, lease, nil
}

// Run carries out the proxy's requests, and then closes the Responder. It returns nil if ctx or the proxy has ended the lease.
// If the proxy falls behind, Run calls stopHolding right away, which must make the listeners accept first.
func (r *Responder) Run(ctx context.Context, stopHolding func()) error {
	defer r.raw.close()
	defer func() { _ = r.proxy.Close() }()

	stop := context.AfterFunc(ctx, func() {
		_ = r.proxy.SetDeadline(time.Now().Add(2 * finishTimeout)) // if this fails, the lease is over
		trySend(r.proxy, []byte{noticeStopping})
	})
	defer stop()

	var stalled atomic.Bool
	var watching sync.WaitGroup

	watching.Go(func() {
		if !awaitUnread(r.log, stallTimeout) {
			return
		}

		stalled.Store(true)
		stopHolding()

		// Only the Gate knows the SYNs that it has already read, and their clients may have backed off for a minute.
		if ctx.Err() == nil {
			_ = r.proxy.SetDeadline(time.Now().Add(stallGrace)) // if this fails, the lease is over
			trySend(r.proxy, []byte{noticeStalled})
			trySend(r.proxy, []byte{noticeStopping})
		}
	})

	err := r.respond()
	_ = r.log.Close()
	watching.Wait()

	if stalled.Load() {
		return ErrStalled
	}

	return err
}

// respond returns when the lease has ended.
func (r *Responder) respond() error {
	request := make([]byte, 1+maxSegmentSize)

	for {
		n, err := r.proxy.Read(request)
		if errors.Is(err, syscall.ECONNRESET) {
			continue // the proxy left confirmations unread; its last requests follow
		}
		if n == 0 {
			return nil
		}

		response, err := r.responseTo(request[:n])
		if err != nil {
			return err
		}

		if err := r.raw.send(response); err != nil {
			trySend(r.proxy, []byte{noticeBlocked})
			return err
		}

		if request[0] == requestAccept && r.firstSYN.Load() == nil {
			r.firstSYN.Store(new(time.Now()))
		}

		_, _ = r.proxy.Write(request[:1]) // the next read finds out if the proxy is gone
	}
}

// Working reports whether the Responder sent a SYN long enough ago that its loss would have ended the lease. It is
// safe for concurrent use, and meaningful until Run returns.
func (r *Responder) Working() bool {
	sent := r.firstSYN.Load()

	return sent != nil && time.Since(*sent) > lossReportTimeout
}

func (r *Responder) responseTo(request []byte) (segment, error) {
	if request[0] == requestBlocked {
		return segment{}, ErrBlocked
	}

	syn, ok := parseSegment(request[1:])
	if !ok || !isCapturedSYN(syn, r.via) {
		return segment{}, fmt.Errorf("the proxy asked for a packet from %s to %s, which is not the SYN of a captured connection", syn.from, syn.to)
	}

	if request[0] == requestAccept {
		syn.ack = 0
		return syn, nil
	}

	return syn.refusal(), nil
}

func isCapturedSYN(s segment, via []netip.Addr) bool {
	return s.flags == flagSYN && slices.Contains(via, s.from.Addr()) && s.to.Addr().IsLoopback() && !s.to.Addr().Is4In6()
}
