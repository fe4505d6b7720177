package observe

import (
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/meshd/meshd/internal/observation"
)

// maxUndecided bounds the accepted connections that wait for holdTime to pass. Beyond it, the oldest are decided early.
const maxUndecided = 32768

// recorder adds logged packets to a history.
type recorder struct {
	history *history

	connections *simplelru.LRU[flow, *connection]
	undecided   []*connection // in the order of their SYN-ACKs
	scans       scanDetector
	firstHops   firstHops

	// lost and newCaller describe what has happened since the Observer last cleared them.
	lost      bool
	newCaller bool
}

func newRecorder() *recorder {
	return &recorder{
		history:     newHistory(),
		connections: newCache[flow, *connection](),
		scans:       scanDetector{misses: newCache[call, missedPorts](), probes: newCache[call, probeSeries]()},
		firstHops:   firstHops{blocked: map[firstHop]blockage{}},
	}
}

// add records one packet. Packets must be added in the order in which they were logged.
func (r *recorder) add(h *host, packet attempt) {
	r.decide(packet.at)

	switch packet.hook {
	case hookAccepted:
		r.addSYNACK(packet)
	case hookClosing:
		r.addClose(packet)
	default:
		r.addSYN(h, packet)
	}
}

func (r *recorder) addSYN(h *host, syn attempt) {
	r.connections.Remove(syn.flow) // an earlier connection with the same ports

	c, ok := h.classify(syn)
	if !ok {
		if stray, ok := h.callToUnusedPort(syn); ok {
			r.scans.addMiss(stray, syn.at)
		}

		return
	}

	if !c.Captured && h.awaitsIdentity(syn) {
		return
	}

	// A scan's thousands of failures must not use up a quota.
	scanning := r.scans.isScanning(c, syn.at)

	var counts *usage
	if !scanning || r.history.calls[c] != nil {
		counts = r.count(c, syn.at)
	}

	if counts != nil {
		counts.Scanning = scanning
		if h.refuses(c, syn.at) {
			counts.Refused++
		}
	}

	if c.Captured {
		r.firstHops.add(h, c, syn, counts)
		return
	}

	r.connections.Add(syn.flow, &connection{call: c, counted: counts != nil, client: sender{start: syn.sequence + 1}})
	if !c.Inbound && !h.isLocal(c.Destination.Addr()) {
		r.scans.addMiss(c, syn.at)
	}
}

// count adds a connection to the history, and returns its call's counters, or nil if there is no room.
func (r *recorder) count(c call, at time.Time) *usage {
	counts := r.history.usage(c)
	if counts == nil {
		r.lost = r.lost || c.Inbound
		return nil
	}

	if counts.Connections == 0 {
		counts.Outcome = observation.Failed
	}
	if at.Sub(counts.Last) > checkInterval {
		r.newCaller = true
	}

	counts.Connections++
	counts.Last = at

	return counts
}

func (r *recorder) addSYNACK(packet attempt) {
	conn, ok := r.connections.Get(packet.reversed())
	if !ok || !conn.addSYNACK(packet.segment, packet.at) {
		return
	}

	r.scans.removeMiss(conn.call)

	if !conn.counted && r.count(conn.call, packet.at) == nil {
		r.history.summarize(conn.call, packet.at)
		r.connections.Remove(packet.reversed())

		return
	}

	counts := r.history.usage(conn.call)
	if counts != nil && counts.Outcome == observation.Failed {
		counts.Outcome = observation.Probed
	}

	r.undecided = append(r.undecided, conn)
}

func (r *recorder) addClose(packet attempt) {
	conn, fromClient := r.connections.Get(packet.flow)
	if !fromClient {
		conn, _ = r.connections.Get(packet.reversed())
	}

	if conn == nil || conn.accepted.IsZero() {
		return
	}

	conn.addClose(packet.segment, fromClient)
	if conn.isUsed(r.scans.isScanning(conn.call, packet.at)) {
		r.markUsed(conn)
	}
}

// decide settles the connections that were accepted at least holdTime before now. All earlier packets must have been added.
func (r *recorder) decide(now time.Time) {
	for len(r.undecided) > 0 {
		conn := r.undecided[0]
		if now.Sub(conn.accepted) < holdTime && len(r.undecided) < maxUndecided {
			return
		}

		r.undecided = r.undecided[1:]

		scanning := r.scans.isScanning(conn.call, conn.accepted)
		if conn.mayBeUsed(scanning) || r.scans.addProbe(conn.call, conn.accepted) {
			r.markUsed(conn)
		}
	}

	r.undecided = nil
}

func (r *recorder) markUsed(conn *connection) {
	counts := r.history.usage(conn.call)
	if counts == nil || conn.accepted.Before(counts.lastUsed) {
		return
	}

	if conn.accepted.Sub(counts.lastUsed) > checkInterval {
		r.newCaller = true
	}

	counts.Outcome = observation.Connected
	counts.lastUsed = conn.accepted
}

// markScans flags the calls that a scan made before it was recognized.
func (r *recorder) markScans(now time.Time) {
	for c, counts := range r.history.calls {
		if !counts.Scanning && now.Sub(counts.Last) <= scanWindow && r.scans.isScanning(c, now) {
			counts.Scanning = true
			r.history.changed = true
		}
	}
}
