// Package synhold keeps a captured connection in connect() until the proxy knows whether the application accepts it.
//
// The kernel's rules log the connection's SYN and set its TTL to 1, and the proxy's listener ignores packets with that TTL. A [Gate] in
// the proxy reads the log. Once the outcome is known, a [Responder] in the agent sends the SYN again, or resets it. If anything fails,
// the listener stops ignoring SYNs, and the client's next retransmission is accepted as usual. See DESIGN.md.
package synhold

import "os"

// What the kernel's rules and this package must agree on.
const (
	// LogGroup is the NFLOG group of the rules. The kernel lets only one socket in each network namespace read it.
	LogGroup = 28100
	// PrefixDialed marks a SYN that was logged before NAT.
	PrefixDialed = "d"
	// PrefixCaptured marks a SYN or a reset on its way into a listener.
	PrefixCaptured = "c"
	// HeldTTL is the TTL that a holding listener ignores.
	HeldTTL = 1
	// Mark is the packet mark of everything that a Responder sends.
	Mark = 0x6e000001
)

// Lease is the right to hold SYNs in one network namespace. Using it needs no privileges. It ends when either process closes Agent.
type Lease struct {
	// Log receives the kernel's messages, and Agent leads to the Responder.
	Log, Agent *os.File
}

// Close closes this process's descriptors.
func (l Lease) Close() {
	// The log goes first, so that it is free by the time the agent sees the lease end.
	_ = l.Log.Close()
	_ = l.Agent.Close()
}
