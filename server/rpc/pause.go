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
	// mayServe is set if its last response didn't confirm that.
	mayServe bool
	inFlight bool
}

// pauseDetector finds out whether the other servers have lost the store too. It covers one outage.
// See docs/adr/0113-store-pauses.md.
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
		report.mayServe = !reply.LacksStore
		if reply.LacksStore {
			report.lacked = sent
		}
	}

	d.reports[peer.Name] = report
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
		case !confirms && report.mayServe:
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
