package state

import (
	"cmp"
	"net"
	"time"
)

// Clone is a machine that presented a node's identity while the node's own agent was alive.
type Clone struct {
	// Session identifies the clone's agent, which keeps its session across restarts for as long as it is rejected.
	Session string `json:"session"`
	// Location is a hash of the clone's addresses. It is empty unless they are known to differ from the original's.
	Location string `json:"location,omitempty"`
	// Key is the hash of the copied node key. The record is obsolete once that key's certificate Expires.
	Key     string    `json:"key"`
	Expires time.Time `json:"expires"`
}

// Holder is the machine that holds a node's lease, or held it last.
type Holder struct {
	// Source is the IP address that the servers saw, and Advertised is the mesh address that the agent reported.
	Source     string `json:"source,omitempty"`
	Advertised string `json:"advertised,omitempty"`
}

// HolderOf returns a node's holder. Only Advertised is set if that machine has no holder record.
func HolderOf(r Reader, node string) Holder {
	identity, _ := NodeIdentities.Get(r, node)
	status, _ := NodeStatuses.Get(r, node)

	if status.Value.Address != "" && status.Value.Address != identity.Value.Holder.Advertised {
		return Holder{Advertised: status.Value.Address}
	}

	return identity.Value.Holder
}

// Address describes the holder's address for a message. It includes the source if that differs, because a clone may advertise the
// original's address.
func (h Holder) Address() string {
	host, _, err := net.SplitHostPort(h.Advertised)
	if err == nil && h.Source != "" && h.Source != host {
		return h.Advertised + " (source address " + h.Source + ")"
	}

	return cmp.Or(h.Advertised, h.Source, "an unknown address")
}
