package proxy

import "github.com/meshd/meshd/ca/spiffe"

// A Loss counts connections that were accepted but not delivered, and whose clients may not have seen an error.
type Loss struct {
	Source spiffe.ID `json:"source,omitzero"`
	// Destination is zero if it is unknown. Listener then names the listener in whose queue the connections waited.
	Destination spiffe.ID `json:"destination,omitzero"`
	Listener    string    `json:"listener,omitempty"`
	// Peer names the destination's mesh, unless that is this one.
	Peer   string `json:"peer,omitempty"`
	Reason string `json:"reason"`
	Count  int    `json:"count"`
}
