package rpc

import (
	"context"
	"encoding/json"
	"sync"
	"time"
)

// maxUncertainPause is how long a server keeps its agents while another server is unreachable. That server is probably
// down, but it may be the only one that has the store.
const maxUncertainPause = time.Minute

// Member is a server that agents may connect to. Its Call is nil if this server has no way to call it.
type Member struct {
	Peer

	// NonVoter is set if the server doesn't count toward a majority.
	NonVoter bool
}

// storeReport is what another server has reported about its contact with the store.
type storeReport struct {
	// lacked is when the last request was sent to which the server responded that it lacks the store.
	lacked time.Time

	// The latest streak of responses that didn't confirm the outage: when its first and last requests were sent, and
	// when its last response arrived. A confirmation ends the streak, and so does a silence.
	firstSent, lastSent, lastReceived time.Time
	// secondhand is set if the server lacks the store itself, and only sees another one that has it.
	secondhand bool

	inFlight bool
}

// record adds the response to a request that was sent at the given time.
func (r *storeReport) record(reply FleetReply, sent time.Time, limit time.Duration) {
	if reply.LacksStore {
		*r = storeReport{lacked: sent}
		return
	}

	if time.Since(r.lastReceived) > limit {
		r.firstSent = sent
	}

	r.lastSent, r.lastReceived = sent, time.Now()
	r.secondhand = reply.SeesStore
}

// disputesOutage reports whether the server has been responding for limit without confirming the outage, and still is.
// A shorter streak proves nothing, because servers notice the start and the end of a pause at different moments.
func (r *storeReport) disputesOutage(limit time.Duration) bool {
	return r.lastSent.Sub(r.firstSent) >= limit && time.Since(r.lastReceived) <= limit
}

// pauseDetector finds out whether the other servers have lost the store too. It covers one outage.
// See DESIGN.md.
type pauseDetector struct {
	config   Config
	started  time.Time
	requests *sync.WaitGroup

	mu        sync.Mutex
	reports   map[string]storeReport
	unanimous time.Time // when all servers last confirmed the outage, or when it started
}

func newPauseDetector(config Config, requests *sync.WaitGroup) *pauseDetector {
	now := time.Now()

	return &pauseDetector{
		config: config, started: now, requests: requests, reports: map[string]storeReport{}, unanimous: now,
	}
}

// poll sends a request to each other server that has none in flight. It doesn't wait for the responses.
func (d *pauseDetector) poll(ctx context.Context, members []Member) {
	d.mu.Lock()
	defer d.mu.Unlock()

	for _, member := range members {
		report := d.reports[member.Name]
		if member.Name == d.config.Server || member.Call == nil || report.inFlight {
			continue
		}

		report.inFlight = true
		d.reports[member.Name] = report
		d.requests.Go(func() { d.query(ctx, member.Peer) })
	}
}

func (d *pauseDetector) query(ctx context.Context, peer Peer) {
	ctx, cancel := context.WithTimeout(ctx, d.config.quorumLimit())
	defer cancel()

	sent := time.Now()
	request, _ := json.Marshal(FleetRequest{StoreContact: true}) // a constant always encodes

	var reply FleetReply

	response, err := peer.agentStatus(ctx, request)
	if err == nil {
		err = json.Unmarshal(response, &reply)
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	report := d.reports[peer.Name]
	report.inFlight = false

	if err == nil {
		report.record(reply, sent, d.config.quorumLimit())
	}

	d.reports[peer.Name] = report
}

// seesStore reports whether this server is in contact with one that may have the store. It ignores secondhand reports,
// which two servers would otherwise repeat to each other forever.
func (d *pauseDetector) seesStore() bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	for _, report := range d.reports {
		if !report.secondhand && report.disputesOutage(d.config.quorumLimit()) {
			return true
		}
	}

	return false
}

// keepsAgents reports whether agents would gain nothing from moving. A confirmation counts for the quorum limit, so
// this server has that long to follow the others out of a pause.
func (d *pauseDetector) keepsAgents(members []Member) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	// A server that was stalled gets here before the others have had time to respond.
	if time.Since(d.started) < d.config.suspectLimit() {
		return true
	}

	var voters, confirming, unreachable int

	for _, member := range members {
		report := d.reports[member.Name]
		confirms := member.Name == d.config.Server || time.Since(report.lacked) <= d.config.quorumLimit()

		switch {
		case report.disputesOutage(d.config.quorumLimit()):
			return false
		case !confirms:
			unreachable++
		case !member.NonVoter:
			confirming++
		}

		if !member.NonVoter {
			voters++
		}
	}

	if unreachable == 0 {
		d.unanimous = time.Now()
	}

	return confirming > voters/2 && time.Since(d.unanimous) < maxUncertainPause
}

// storeContact returns the fields of the response to FleetRequest.StoreContact.
func (s *Server) storeContact() (lacksStore, seesStore bool) {
	if s.config.Quorum == nil || s.config.Quorum() <= s.config.suspectLimit() {
		return false, false
	}

	if detector := s.outage.Load(); detector != nil && detector.seesStore() {
		return false, true
	}

	return true, false
}
