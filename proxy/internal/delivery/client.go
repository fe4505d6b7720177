package delivery

import (
	"context"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

// CloseWindow is how soon after its last write a one-way sender closes. It is below the shortest timeout that clients
// use, 20 ms, by more than one tick of the kernel's clock.
const CloseWindow = 15 * time.Millisecond

// maxPreemption is how long a busy host can delay a one-way sender between its write and its close.
const maxPreemption = 250 * time.Millisecond

// watchInterval is well below the idle time after which the kernel probes a client.
const watchInterval = 2 * time.Second

// maxSettleWaits limits how long a client that keeps writing can delay Settle.
const maxSettleWaits = 3

// A Sender is a kind of client, as far as its socket shows.
type Sender uint8

// The senders.
const (
	// Connected can still see an error.
	Connected Sender = iota
	// OneWay has closed right after it wrote, and assumes that its data will arrive.
	OneWay
	// GaveUp has closed after it waited for a response, and may have retried elsewhere. A one-way sender that lingers
	// before it closes looks the same.
	GaveUp
	// Gone has left nothing to deliver.
	Gone
)

// Unaware reports whether the sender has left data, and would not learn that its session has failed.
func (s Sender) Unaware() bool { return s == OneWay || s == GaveUp }

// Client classifies the client of a session whose data is still in its socket. It is safe for concurrent use.
type Client struct {
	socket Socket
	since  time.Time

	mu     sync.Mutex
	closed Sender // the kind of client that has closed, once that is known; later packets would hide when it closed
	http   bool
	waited bool // it was seen to wait for a response, and its socket won't show that
	brief  bool // see lingeredBriefly
}

// NewClient returns the client of a session that starts now. socket is nil if the client is still in connect().
func NewClient(socket Socket) *Client { return &Client{socket: socket, since: time.Now()} }

// Sender inspects the client's socket.
func (c *Client) Sender() Sender {
	sender, _ := c.inspect()

	return sender
}

// Settle is Sender, but first gives a client that has just connected or written time to close.
func (c *Client) Settle(ctx context.Context) Sender {
	sender, active := c.inspect()

	for waits := 0; active && waits < maxSettleWaits && retry.Sleep(ctx, CloseWindow); waits++ {
		sender, active = c.inspect()
	}

	return sender
}

// inspect is Sender, and also reports whether a Connected client has been active so recently that it may be about to close.
func (c *Client) inspect() (_ Sender, active bool) {
	if c.socket == nil {
		return Connected, false
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	state, age := c.socket.State(), time.Since(c.since)
	c.http = state.HTTP

	if !state.Timed { // assume that it wrote at once, and has only just closed
		state.SinceData, state.Lingered = age, age-CloseWindow
	}

	switch {
	case state.Closed && !state.Unread:
		return Gone, false
	case c.closed != Connected:
	case !state.Closed || state.Reading:
		c.waited = c.waited || (state.Reading || !state.Timed) && age >= CloseWindow

		return Connected, state.SinceData < CloseWindow
	case c.waited || state.Reset || state.Lingered >= CloseWindow:
		c.closed, c.brief = GaveUp, !c.waited && !state.Reset && state.Lingered < maxPreemption
	default:
		c.closed = OneWay
	}

	return c.closed, false
}

// sentHTTP reports whether the client was last seen to have sent an HTTP request.
func (c *Client) sentHTTP() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.http
}

// lingeredBriefly reports whether only a short delay before its close made the client count as GaveUp.
func (c *Client) lingeredBriefly() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.brief
}

// arrivedAfter reports whether the client is known to have come after t. It may have waited in the kernel's queue.
func (c *Client) arrivedAfter(t time.Time) bool {
	if c.socket == nil || !c.since.After(t) {
		return false
	}

	state := c.socket.State()

	return state.Timed && state.SinceData < time.Since(t)
}

// watch inspects the client as soon as a one-way sender would have closed, and then until it has, or stop is called. By the
// end of a slow attempt, a client that half-closed and then timed out would look like one, and a keepalive probe would have
// hidden when any other closed.
func (c *Client) watch() (stop func()) {
	var mu sync.Mutex
	var timer *time.Timer // nil once stopped

	mu.Lock()
	defer mu.Unlock()

	timer = time.AfterFunc(CloseWindow, func() {
		mu.Lock()
		defer mu.Unlock()

		if timer != nil && c.Sender() == Connected {
			timer.Reset(watchInterval)
		}
	})

	return func() {
		mu.Lock()
		defer mu.Unlock()

		timer.Stop()
		timer = nil
	}
}
