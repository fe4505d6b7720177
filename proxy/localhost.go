package proxy

import "net/netip"

// A LocalhostRoute leads a caller on the same host to an application at the loopback address that it dialed. The caller's link goes to
// the mesh port at Link, which other hosts can't reach, so they can't select the route. See agent/internal/stages/DESIGN.md.
type LocalhostRoute struct {
	// Link is a loopback address that nothing else uses.
	Link netip.Addr `json:"link"`
	// Local replaces Inbound.Local.
	Local netip.AddrPort `json:"local"`
}
