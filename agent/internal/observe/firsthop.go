package observe

import (
	"maps"
	"net/netip"
	"time"
)

// This file finds the captured connections that never reach the proxy. See DESIGN.md.

const (
	// deliveryTimeout is how long a captured SYN has to reach the proxy's port. It covers one retransmission.
	deliveryTimeout = 2 * time.Second
	// overflowDoubt is how long log messages may be missing after an overflow, which is reported once a second.
	overflowDoubt = 2 * time.Second
	// maxBlockedHops bounds the memory of a host whose units keep changing their names.
	maxBlockedHops = 1024
)

// firstHop groups a workload's captured connections that filters usually treat alike.
type firstHop struct {
	caller workload
	// proxy is the loopback address of the connections' IP family.
	proxy netip.Addr
	// remote is set if the output hook sees an interface other than lo.
	remote bool
}

// capturedSYN is the start of a connection that was redirected to the proxy.
type capturedSYN struct {
	hop         firstHop
	destination netip.AddrPort
	port        uint16 // the proxy's
	sequence    uint32
	at          time.Time
	counts      *usage // nil if the history has no room
}

// blockage is the latest lost connection of a first hop.
type blockage struct {
	capturedSYN
	// lastSeen is the last hook that the SYN passed.
	lastSeen hook
}

// losses counts the lost connections of one call.
type losses struct {
	connections uint64
	last        time.Time
	hop         firstHop
}

// firstHops tracks which workloads can't reach the proxy.
type firstHops struct {
	pending []capturedSYN // oldest first
	blocked map[firstHop]blockage
	// SYNs before doubtUntil may have been delivered without a log message.
	doubtUntil time.Time
}

func (f *firstHops) add(h *host, c call, syn attempt, counts *usage) {
	if !h.CapturePorts.Contains(syn.redirected.Port()) || len(f.pending) >= maxUndecided {
		return
	}

	dialed := c.Destination.Addr()
	hop := firstHop{caller: c.Caller, proxy: syn.redirected.Addr(), remote: !h.isLocal(dialed) && !h.isVirtual(dialed)}

	f.pending = append(f.pending, capturedSYN{
		hop: hop, destination: c.Destination, port: syn.redirected.Port(),
		sequence: syn.sequence, at: syn.at, counts: counts,
	})
}

// noteGap records that log messages may be missing.
func (f *firstHops) noteGap(now time.Time) { f.doubtUntil = now.Add(overflowDoubt) }

// decide settles the SYNs that were delivered or have timed out, and reports whether the blocked hops changed.
// log must have read everything that the kernel sent before now.
func (f *firstHops) decide(log *queue, now time.Time) (changed bool) {
	for len(f.pending) > 0 {
		syn := f.pending[0]

		lastSeen, undelivered := log.progressOf(syn.sequence)
		if undelivered && now.Sub(syn.at) < deliveryTimeout {
			return changed
		}

		f.pending = f.pending[1:]
		before := f.blocked[syn.hop].lastSeen

		switch {
		case !undelivered:
			delete(f.blocked, syn.hop)
		case syn.at.After(f.doubtUntil):
			f.addLoss(blockage{syn, lastSeen})
		}

		changed = changed || f.blocked[syn.hop].lastSeen != before
	}

	f.pending = nil

	return changed
}

func (f *firstHops) addLoss(b blockage) {
	if b.counts != nil {
		b.counts.lost = losses{connections: b.counts.lost.connections + 1, last: b.at, hop: b.hop}
	}

	if f.isBlocked(b.hop) || len(f.blocked) < maxBlockedHops {
		f.blocked[b.hop] = b
	}
}

func (f *firstHops) isBlocked(hop firstHop) bool {
	_, blocked := f.blocked[hop]

	return blocked
}

// expire forgets old blockages. One that still applies must last until a rare job's next run.
func (f *firstHops) expire(h *host, now time.Time) {
	maps.DeleteFunc(f.blocked, func(_ firstHop, b blockage) bool {
		age := now.Sub(b.at)

		return age > retention || age > liveWindow && !h.stillCaptures(b.capturedSYN)
	})
}
