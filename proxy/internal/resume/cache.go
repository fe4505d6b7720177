package resume

import (
	"context"
	"crypto/tls"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// confirmedFor is how long concurrent handshakes may offer a ticket after the destination has issued or accepted it. After that,
	// one handshake tries it first, so that a burst pays for a restarted destination only once.
	confirmedFor = 250 * time.Millisecond
	// trialPatience is how long other handshakes wait for that trial, before they go ahead without the ticket.
	trialPatience = 100 * time.Millisecond
	// linkPrefix starts the ALPN protocols that only mesh-proxy selects. Other servers' tickets are ignored.
	linkPrefix = "mesh-link-"
)

// Cache holds a caller's ticket for one source service and one instance. The zero value is empty. It is safe for concurrent use.
type Cache struct {
	mu     sync.Mutex
	ticket *ticket
}

type ticket struct {
	session *tls.ClientSessionState
	binding Binding
	expires time.Time

	// Cache.mu guards these.
	confirmed time.Time
	trial     chan struct{} // nil unless a trial is in progress; closed when it ends
}

// AwaitTrial waits briefly if another handshake is finding out whether the destination still accepts the ticket.
func (c *Cache) AwaitTrial(ctx context.Context) {
	var trial chan struct{}

	c.mu.Lock()
	if c.ticket != nil {
		trial = c.ticket.trial
	}
	c.mu.Unlock()

	if trial == nil {
		return
	}

	select {
	case <-trial:
	case <-ctx.Done():
	case <-time.After(trialPatience):
	}
}

// Request changes config to ask for a ticket, which is kept for at most lifetime.
func (c *Cache) Request(config *tls.Config, binding Binding, lifetime time.Duration) {
	config.SessionTicketsDisabled = false
	config.ClientSessionCache = &request{cache: c, binding: binding, expires: time.Now().Add(lifetime)}
	config.NextProtos = append(slices.Clip(config.NextProtos), requestProtocol)
}

// Offer changes config to resume a session. It returns nil, and changes nothing, if there is no usable ticket. Otherwise, the
// connection must carry no data unless it has resumed, and the caller must call Finish.
func (c *Cache) Offer(config *tls.Config, binding Binding) *Offer {
	offer := c.newOffer(binding)
	if offer == nil {
		return nil
	}

	config.SessionTicketsDisabled = false
	config.ClientSessionCache = offer
	config.CurvePreferences = []tls.CurveID{tls.CurveP256}
	config.NextProtos = append(slices.Clip(config.NextProtos), resumeProtocol)

	return offer
}

func (c *Cache) newOffer(binding Binding) *Offer {
	c.mu.Lock()
	defer c.mu.Unlock()

	t, now := c.ticket, time.Now()

	switch {
	case t == nil:
		return nil
	case !now.Before(t.expires) || !t.binding.equal(binding):
		c.ticket = nil
		return nil
	case now.Sub(t.confirmed) < confirmedFor:
		return &Offer{cache: c, ticket: t}
	case t.trial != nil:
		return nil
	default:
		t.trial = make(chan struct{})
		return &Offer{cache: c, ticket: t, isTrial: true}
	}
}

// Outcome is how a handshake that offered a ticket has ended.
type Outcome int

const (
	// Declined discards the ticket.
	Declined Outcome = iota
	// Resumed confirms the ticket.
	Resumed
	// Interrupted says nothing about the ticket: the handshake timed out, or was canceled.
	Interrupted
)

// Offer is one handshake's use of a ticket. It implements tls.ClientSessionCache.
type Offer struct {
	cache   *Cache
	ticket  *ticket
	isTrial bool
}

// Get implements tls.ClientSessionCache.
func (o *Offer) Get(string) (*tls.ClientSessionState, bool) { return o.ticket.session, true }

// Put implements tls.ClientSessionCache.
func (*Offer) Put(string, *tls.ClientSessionState) {}

// Finish records the handshake's outcome. Call it exactly once.
func (o *Offer) Finish(outcome Outcome) {
	o.cache.mu.Lock()
	defer o.cache.mu.Unlock()

	if outcome == Resumed {
		o.ticket.confirmed = time.Now()
	}

	if outcome == Declined && o.cache.ticket == o.ticket {
		o.cache.ticket = nil
	}

	if o.isTrial {
		close(o.ticket.trial)
		o.ticket.trial = nil
	}
}

// request is the session cache of a full handshake. It implements tlsrecord.TicketReceiver.
type request struct {
	cache   *Cache
	binding Binding
	expires time.Time
	earned  bool
}

// Get implements tls.ClientSessionCache.
func (*request) Get(string) (*tls.ClientSessionState, bool) { return nil, false }

// ExpectsTicket implements tlsrecord.TicketReceiver.
func (r *request) ExpectsTicket(state *tls.ConnectionState) bool {
	r.earned = earnsTicket(state) && strings.HasPrefix(state.NegotiatedProtocol, linkPrefix)
	r.expires = expiry(r.expires, state.PeerCertificates)

	return r.earned
}

// Put implements tls.ClientSessionCache.
func (r *request) Put(_ string, session *tls.ClientSessionState) {
	handle, _, _ := session.ResumptionState() // a nil session has none
	if !r.earned || len(handle) != handleSize {
		return
	}

	r.cache.mu.Lock()
	defer r.cache.mu.Unlock()

	r.cache.ticket = &ticket{session: session, binding: r.binding, expires: r.expires, confirmed: time.Now()}
}
