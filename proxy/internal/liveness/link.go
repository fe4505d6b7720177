package liveness

import (
	"cmp"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/sock"
)

// pollInterval is how often Check reads the socket of a link that isn't known to be waiting for anything.
const pollInterval = 5 * time.Second

// Socket is the part of sock.Conn that a Link uses.
type Socket interface {
	AckState() sock.AckState
	SetKeepAlive(config net.KeepAliveConfig)
	SetUserTimeout(timeout time.Duration)
}

// Link is the liveness state of one TCP connection. Its methods are safe for concurrent use. Times are values of Monitor.clock, and 0
// means none.
type Link struct {
	// SharedResponses, if set before the link is used, keeps it suspect until data arrives. After a mere ACK, new responses could
	// still queue behind a lost one.
	SharedResponses bool

	monitor *Monitor
	socket  Socket
	path    *path // nil unless this side assigns work to the link

	waitingSince atomic.Int64 // when the oldest write without a response started
	idleUntil    atomic.Int64 // see SkippableFor
	silentSince  atomic.Int64 // set once the silence has reached the ACK timeout
	cleared      atomic.Int64 // the newest value of path.doubted after which the link has responded
	// backingOff is set while the remote side is heard again, but this side still waits for its own next retransmission. After an
	// outage, each direction recovers on its own timer, and new writes would queue behind the lost ones.
	backingOff atomic.Bool

	mu       sync.Mutex
	nextPoll int64
	recheck  *time.Timer   // fires when a write reaches the ACK timeout between two checks
	reached  int64         // when the remote host first proved to be up during this silence
	downAt   int64         // when the remote node was reported down during this silence
	segments uint32        // packets received before this silence
	extended time.Duration // the timeout that the socket's options have been changed for
	closed   bool
}

// Sending records that a write is about to start. It is optional, and lets the link become suspect without waiting for a poll.
func (l *Link) Sending() {
	if l.waitingSince.Load() == 0 {
		l.waitingSince.Store(l.monitor.now())
		l.Wake()
	}
}

// Received records that data has arrived.
func (l *Link) Received() {
	if l.waitingSince.Load() != 0 {
		l.waitingSince.Store(0)
	}
}

// Silent reports whether the link had gone unacknowledged for too long when it was last checked.
func (l *Link) Silent() bool { return l.silentSince.Load() != 0 }

// Stalled reports whether the kernel is retransmitting after a timeout, so that further writes would only queue up. It makes no system
// call if the last write has had a response.
func (l *Link) Stalled() bool {
	return l.waitingSince.Load() != 0 && l.socket.AckState().Retransmits > 0
}

// Suspect reports whether the link must get no new work: it hasn't recovered from a silence, or another link on its path has gone
// silent, and this one hasn't responded since. Otherwise, each idle link in a pool would have to lose a request of its own. On a
// healthy path, it takes no lock and makes no system call.
func (l *Link) Suspect() bool { return l.Silent() || l.backingOff.Load() || l.inDoubt() }

func (l *Link) inDoubt() bool {
	if l.path == nil {
		return false
	}

	doubted := l.path.doubted.Load()
	if doubted == l.cleared.Load() {
		return false
	}

	state := l.socket.AckState()
	quiet := sinceHeard(state)
	if l.path.key.RelayedRequests || l.SharedResponses {
		quiet = state.SinceData
	}

	if l.monitor.now()-int64(quiet) < doubted {
		return true
	}

	l.cleared.Store(doubted)

	return false
}

// doubtPath makes the other links on the path suspect, unless they have responded in the second half of this link's silence. A link that
// is already in doubt or backing off says nothing new, and mustn't discredit the links that have replaced it.
func (l *Link) doubtPath(silence time.Duration) {
	if l.path != nil && !l.backingOff.Load() && !l.inDoubt() {
		l.path.doubted.Store(l.monitor.now() - int64(silence/2))
	}
}

// Check updates the link's state, and reports whether it is silent. If so, ask Lost. Call it about once a second.
func (l *Link) Check(now time.Time) (silent bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	clock := l.monitor.clock(now)
	if l.Silent() || l.backingOff.Load() || l.waitingSince.Load() != 0 || clock >= l.nextPoll {
		l.nextPoll = l.monitor.now() + int64(pollInterval)
		l.observe()
	}

	return l.Silent()
}

// observe reads the socket's state. l.mu must be held.
func (l *Link) observe() {
	if l.closed {
		return
	}

	waitingSince := l.waitingSince.Load()
	state := l.socket.AckState()
	now := l.monitor.now()
	waited := time.Duration(now - cmp.Or(waitingSince, now))
	silence := silenceOf(state, waited)
	timeout := ackTimeout(state.RTT)
	l.noteIdle(now, state)

	if l.Silent() {
		respondedSince := now-int64(sinceHeard(state)) > l.silentSince.Load()+int64(MinAckTimeout/2)
		if !respondedSince {
			// A destination can't connect to its caller, but does receive the caller's keepalive probes once the network is back.
			if l.path == nil && l.reached == 0 && state.Segments != l.segments {
				l.reached = now
			}

			return
		}

		l.backingOff.Store(true)
		l.endSilence()
	}

	if state.Retransmits == 0 {
		l.backingOff.Store(false)
	}

	switch {
	case unanswered(state) && silence >= timeout:
		l.doubtPath(silence)
		l.silentSince.Store(now - int64(silence))
		l.segments = state.Segments
	case state.Queued:
		l.waitingSince.CompareAndSwap(0, now)
		l.recheckAfter(timeout - silence)
	case waitingSince == 0 || l.path == nil || !l.path.key.RelayedRequests:
		l.waitingSince.CompareAndSwap(waitingSince, 0)
	case waited < timeout:
		l.recheckAfter(timeout - waited)
	default: // the application may only be slow, so the link itself doesn't count as silent
		l.doubtPath(waited)
		l.waitingSince.CompareAndSwap(waitingSince, 0)
	}
}

// recheckAfter observes the link again after wait, unless the next check is soon enough. l.mu must be held.
func (l *Link) recheckAfter(wait time.Duration) {
	if l.path == nil || wait <= 0 {
		return
	}

	if l.recheck != nil {
		l.recheck.Reset(wait)
		return
	}

	l.recheck = time.AfterFunc(wait, func() {
		l.mu.Lock()
		defer l.mu.Unlock()

		l.observe()
	})
}

// endSilence undoes everything that a silence has changed. l.mu must be held.
func (l *Link) endSilence() {
	l.silentSince.Store(0)
	l.reached = 0
	l.downAt = 0

	if l.extended != 0 {
		l.extended = 0
		l.socket.SetUserTimeout(0)
		l.socket.SetKeepAlive(dial.KeepAlive())
	}
}

// Lost reports whether the link's existing work must end, in which case the caller resets the link. It doesn't block.
func (l *Link) Lost(now time.Time, policy Policy) bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	if !l.Silent() {
		return false
	}

	clock := l.monitor.clock(now)
	silence := time.Duration(clock - l.silentSince.Load())
	reported := policy.NodeDown || policy.NodeUnknown && l.downAt != 0
	nodeDown := l.confirmNodeDown(clock, reported)

	switch {
	case silence >= cmp.Or(policy.Timeout, defaultTimeout):
		return true
	case policy.Datagrams:
		return silence >= DownTimeout || l.failedAlone(clock, silence, policy.Address)
	case silence < DownTimeout:
		return false
	case nodeDown && l.hostGone(clock, policy.Address):
		return true
	}

	l.extendKernelTimeouts(policy.Timeout, silence)

	return false
}

// confirmNodeDown reports whether to act on a report that the remote node is down. A report that comes late in the silence suggests
// that this host was cut off too, and has merely reconnected first. The other host then gets time to do the same. l.mu must be held.
func (l *Link) confirmNodeDown(clock int64, reported bool) bool {
	// The servers need about 10 s to notice a dead host.
	const lateReport = 20 * time.Second

	if !reported {
		l.downAt = 0
		return false
	}

	if l.downAt == 0 {
		l.downAt = l.monitor.now()
	}

	timely := time.Duration(l.downAt-l.silentSince.Load()) < lateReport

	return timely || time.Duration(clock-l.downAt) >= DownTimeout
}

// hostGone confirms the silence with a new connection. TCP backs off, so a link can stay silent for twice as long as the outage
// lasted. If the host is back, the link gets time for its next retransmission. l.mu must be held.
func (l *Link) hostGone(clock int64, address string) bool {
	if l.reached != 0 {
		return time.Duration(clock-l.reached) > maxBackoff
	}

	result := l.monitor.probe(address)
	if result == reachable {
		l.reached = clock
	}

	return result == unreachable
}

// failedAlone reports whether the host accepted a new connection just after the link went silent, and the link still hasn't
// responded. That happens when a firewall loses its state. After an outage, the link is worth waiting for. l.mu must be held.
func (l *Link) failedAlone(clock int64, silence time.Duration, address string) bool {
	const probeUntil = 4 * MinAckTimeout

	if l.reached == 0 && silence < probeUntil && l.monitor.probe(address) == reachable {
		l.reached = clock
	}

	// The interval between retransmissions doubles, so there has been another one when the silence has doubled.
	return l.reached != 0 && silence >= 2*time.Duration(l.reached-l.silentSince.Load())
}

// extendKernelTimeouts keeps the kernel from giving up before the rule does. configured is Policy.Timeout. l.mu must be held.
func (l *Link) extendKernelTimeouts(configured, silence time.Duration) {
	// earlyProbes is more than the keepalive probes that the kernel sends within DownTimeout.
	const earlyProbes = 17

	timeout := cmp.Or(configured, defaultTimeout)
	if l.extended == timeout {
		return
	}

	l.extended = timeout

	keepAlive := dial.KeepAlive()
	noticedLateBy := min(silence-DownTimeout, MaxSessionPoll)
	spentProbes := earlyProbes + int(noticedLateBy/keepAlive.Interval)
	keepAlive.Interval = max(keepAlive.Interval, timeout/time.Duration(keepAlive.Count-spentProbes))
	l.socket.SetKeepAlive(keepAlive)

	if configured != 0 {
		configured += DownTimeout // so that the proxy, which records a reason, acts first
	}

	l.socket.SetUserTimeout(configured)
}

// Close releases a link from Monitor.WatchDialed. Call it before closing the socket. Further calls do nothing.
func (l *Link) Close() {
	l.mu.Lock()
	defer l.mu.Unlock()

	if l.closed || l.path == nil {
		return
	}

	l.closed = true
	if l.recheck != nil {
		l.recheck.Stop()
	}

	// Clients with short timeouts abandon one dead link after another before any of them reaches the ACK timeout.
	if l.waitingSince.Load() != 0 && unanswered(l.socket.AckState()) {
		l.doubtPath(0)
	}

	l.monitor.release(l.path)
}
