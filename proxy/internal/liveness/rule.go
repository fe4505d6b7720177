// Package liveness decides what happens to a connection whose remote side stops responding. Every kind of link follows the same
// rule, which DESIGN.md explains:
//
//   - A link that goes unacknowledged for max(1 s, 4 × RTT) is suspect, and gets no new work until its writes are acknowledged.
//   - Its existing work ends after 30 s of silence if the remote node is stale or removed, and otherwise when plain TCP would give up.
//
// Only the remote kernel has to respond, so a slow reader or a paused process is never silent.
package liveness

import (
	"time"

	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// MinAckTimeout is the shortest silence that makes a link suspect.
	MinAckTimeout = time.Second
	// DownTimeout is the silence after which a link to a stale or removed node is lost.
	DownTimeout = 30 * time.Second

	// defaultTimeout is when Linux gives up on an idle connection with its default keepalive settings. With unacknowledged data, the
	// kernel gives up by itself, after about 15 minutes.
	defaultTimeout = 2*time.Hour + 11*time.Minute
	// maxBackoff is the longest time between two TCP retransmissions.
	maxBackoff = 2 * time.Minute
	// minProbes is how many TCP probes in a row must go unanswered. They are seconds apart, so one lost packet mustn't count.
	minProbes = 2
)

// Policy holds what the rule needs to know about a silent link, in addition to the state of its socket.
type Policy struct {
	// Timeout is the silence after which any link is lost. 0 means when plain TCP would give up.
	Timeout time.Duration
	// NodeDown is set if the remote node is stale or removed.
	NodeDown bool
	// NodeUnknown is set if there are no more reports about the remote node. The last one of this silence then applies.
	NodeUnknown bool
	// Address is a host:port on which the remote side accepts connections, or empty if none is known.
	Address string
	// Datagrams is set for a UDP link. Its flows continue on a new link, so giving up on it ends no work.
	Datagrams bool
}

// ackTimeout returns the silence that makes a link suspect.
func ackTimeout(rtt time.Duration) time.Duration { return max(MinAckTimeout, 4*rtt) }

// sinceHeard returns the time since the remote side last sent anything.
func sinceHeard(state sock.AckState) time.Duration { return min(state.SinceAck, state.SinceData) }

// unanswered reports whether the kernel has had to repeat a transmission, and still has no response.
func unanswered(state sock.AckState) bool { return state.Retransmits > 0 || state.Probes >= minProbes }

// silenceOf returns how long the remote side has owed a response. That excludes the time in which the link was merely idle. waited is
// how long data is known to have been queued.
func silenceOf(state sock.AckState, waited time.Duration) time.Duration {
	// Any link that has been quiet for longer than this has sent either a keepalive probe or data.
	sinceProbe := sinceHeard(state) - dial.KeepAlive().Idle

	return max(sinceProbe, min(waited, sinceHeard(state)))
}
