package ingress

import (
	"cmp"
	"math"
	"time"

	"github.com/meshd/meshd/proxy/certstore"
)

const (
	// minFailures is how many handshakes must fail, beyond the usual ones, unless the certificate is flawed and unused.
	minFailures = 3
	// noiseMemory is the time constant of the average rate of failed handshakes.
	noiseMemory = 10 * time.Minute
)

// A certificateWatch follows whether clients accept the certificate of one of a site's hostnames.
// Its JSON survives a restart.
type certificateWatch struct {
	Site string `json:"site"`
	// Host may be a wildcard. It is empty for the names that get the default certificate.
	Host string `json:"host"`
	// Listed is set if Host is one of the site's exact hostnames.
	Listed bool `json:"listed"`
	// Proven is the last certificate that clients accepted.
	Proven certstore.Offer `json:"proven"`
	// Probation is nil while the gateway presents Proven.
	Probation *probation `json:"probation,omitempty"`

	noise   noise           // not saved, because an outdated rate would make the usual scanners look unusual
	clients *fingerprintSet // the clients that accepted Proven; nil if that was before a restart
}

// A probation is the record of a certificate that clients have yet to prove.
type probation struct {
	Offer certstore.Offer `json:"offer"`
	Since time.Time       `json:"since"`
	// UsualFailures is the rate of failed handshakes before the change, per second.
	UsualFailures float64 `json:"usual_failures"`

	Accepted      uint64    `json:"accepted"`
	FirstAccepted time.Time `json:"first_accepted"`
	AnyFailed     bool      `json:"any_failed"`
	// Failed counts only the failures that are evidence against the certificate.
	Failed      uint64    `json:"failed"`
	FirstFailed time.Time `json:"first_failed"`
	LastFailed  time.Time `json:"last_failed"`
	// Rejected is set while clients reject the certificate.
	Rejected bool `json:"rejected"`

	change  certificateChange
	clients *fingerprintSet // the clients that accepted Offer
}

// noise measures the handshakes that fail although the certificate works, which are mostly scanners'.
type noise struct {
	count       float64 // decays over noiseMemory
	first, last time.Time
}

func (n *noise) decayed(now time.Time) float64 {
	return n.count * math.Exp(-max(now.Sub(n.last), 0).Seconds()/noiseMemory.Seconds())
}

func (n *noise) add(now time.Time) {
	if n.first.IsZero() {
		n.first = now
	}
	n.count, n.last = n.decayed(now)+1, now
}

func (n *noise) perSecond(now time.Time) float64 {
	observed := max(now.Sub(n.first), confirmTime)
	window := noiseMemory.Seconds() * -math.Expm1(-observed.Seconds()/noiseMemory.Seconds())

	return n.decayed(now) / window
}

// present records the certificate that the gateway now presents, and reports whether it is a different one.
func (w *certificateWatch) present(offer certstore.Offer, now time.Time) (changed bool) {
	p := w.Probation
	if p == nil && offer == w.Proven || p != nil && offer == p.Offer {
		return false
	}

	if p != nil && p.Accepted > 0 && !p.Rejected && p.change.risk != flawed {
		w.endProbation()
	}

	w.Probation = nil
	if offer != w.Proven {
		w.Probation = &probation{Offer: offer, Since: now, UsualFailures: w.noise.perSecond(now)}
		w.compare()
	}

	return true
}

func (w *certificateWatch) compare() {
	if p := w.Probation; p != nil && p.Offer != (certstore.Offer{}) {
		p.change = compareOffers(w.Proven, p.Offer, w.Host, w.Listed)
	}
}

func (w *certificateWatch) endProbation() {
	p := w.Probation
	if w.clients == nil {
		w.clients = p.clients
	}
	w.Proven, w.Probation = p.Offer, nil
}

// accepted records a client that accepted the current certificate.
func (w *certificateWatch) accepted(client fingerprint, now time.Time) {
	clients := &w.clients
	if p := w.Probation; p != nil {
		if p.Accepted == 0 {
			p.FirstAccepted = now
		}
		p.Accepted++
		clients = &p.clients
	}

	if *clients == nil {
		*clients = new(fingerprintSet)
	}
	(*clients).add(client)
}

// failed records a client that didn't accept the current certificate, and reports whether that is part of an outage.
func (w *certificateWatch) failed(client fingerprint, now time.Time) (regression bool) {
	p := w.Probation
	if p == nil || !p.Rejected && (p.change.risk == routine || p.Accepted > 0) {
		w.noise.add(now) // also during a probation, which can last until the next renewal
	}
	if p == nil {
		return false
	}

	p.AnyFailed = true
	if !w.isWitness(client) {
		return false
	}

	if p.Failed == 0 {
		p.FirstFailed = now
	}
	p.Failed++
	p.LastFailed = now

	return w.isOutage()
}

// isWitness reports whether a client's failure is evidence against the certificate on probation. New certificates
// attract scanners, so unless it is flawed, the client must have accepted the previous one.
func (w *certificateWatch) isWitness(client fingerprint) bool {
	p := w.Probation

	switch {
	case p.change.cause == "":
		return false
	case p.change.risk == flawed:
		return true
	case w.Proven.Digest == "": // a first certificate, which raises no alert
		return p.Accepted == 0
	case w.clients == nil: // after a restart, an unknown client can prolong an outage, but can't start one
		return p.Rejected && p.Accepted == 0
	default:
		return w.clients.has(client) && (p.clients == nil || !p.clients.has(client))
	}
}

// review updates the verdict, and reports whether it has changed.
func (w *certificateWatch) review(now time.Time) (changed bool) {
	p := w.Probation
	if p == nil {
		return false
	}

	before := p.Rejected
	p.Rejected = p.isRejected(now)

	// One client proves little after a risky change, because some don't verify certificates.
	if p.Accepted > 0 && !p.Rejected && (p.change.risk == routine || now.Sub(p.Since) > Retention) {
		w.endProbation()
		return true
	}

	return p.Rejected != before
}

func (p *probation) isRejected(now time.Time) bool {
	if p.Failed == 0 || now.Sub(p.FirstFailed) < confirmTime {
		return false
	}

	usual := p.UsualFailures * p.LastFailed.Sub(p.Since).Seconds()
	unusual := float64(p.Failed) >= 2*usual+minFailures
	silence := now.Sub(p.LastFailed)

	if p.Accepted == 0 {
		// Silence is no recovery: the site may be quiet, or its clients may have given up.
		return (p.Rejected || unusual || p.change.risk == flawed) && silence < Retention
	}

	duration := p.LastFailed.Sub(p.FirstFailed)
	usualPause := time.Duration(float64(duration) / float64(p.Failed))
	continues := p.LastFailed.Sub(p.FirstAccepted) >= confirmTime || p.Rejected && p.change.risk == flawed

	return p.change.risk != routine && unusual && continues && 100*p.Failed >= p.Accepted &&
		silence < recoveryTime(usualPause)
}

// isOutage reports whether clients reject the certificate, and the gateway has evidence of its own that explains why.
func (w *certificateWatch) isOutage() bool {
	return w.Probation != nil && w.Probation.Rejected && w.Probation.change.risk != routine
}

// isSuspect reports whether there is too much doubt to call the certificate valid.
func (w *certificateWatch) isSuspect(now time.Time) bool {
	p := w.Probation

	switch {
	case p == nil:
		return false
	case p.change.risk == flawed:
		return p.Accepted == 0 || p.AnyFailed
	case p.Rejected:
		return true
	default:
		retired := !w.Listed && now.Sub(p.Since) > Retention
		return p.change.risk == risky && p.Accepted == 0 && p.AnyFailed && !retired
	}
}

// culprit returns the name of the certificate to fix. For an uncovered hostname, it is the one that had it.
func (w *certificateWatch) culprit() string {
	offer := w.Probation.Offer
	if offer.Flaw == certstore.WrongName {
		return cmp.Or(w.Proven.Certificate, offer.Certificate)
	}

	return offer.Certificate
}
