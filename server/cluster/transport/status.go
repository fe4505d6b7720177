package transport

import (
	"time"

	"github.com/meshd/meshd/server/store/raftstore"
)

// Server is a member of an existing cluster.
type Server = raftstore.Server

// Member is a server in a cluster that is being bootstrapped.
type Member = raftstore.Member

// Status is the status that a server reports to the others.
type Status struct {
	Version      string `json:"version"`
	FeatureLevel int    `json:"feature_level"`
	// Started is when the server's process started.
	Started time.Time `json:"started"`
	// Now is the time on the server's clock.
	Now time.Time `json:"now,omitzero"`
	// Agents is the number of connected agents.
	Agents int `json:"agents"`
	// Generation and Revision are the position of the server's state, and Applied is the last log entry that it includes.
	Generation string `json:"generation,omitempty"`
	Revision   uint64 `json:"revision,omitempty"`
	Applied    uint64 `json:"applied"`
	// ContactMS is how long the server has been without a leader that has a quorum, in milliseconds.
	ContactMS int64 `json:"contact_ms"`
	// HashAt is the latest mark at which the server hashed its state, and Hash is the result. Hash is "" before the first mark.
	HashAt uint64 `json:"hash_at,omitempty"`
	Hash   string `json:"hash,omitempty"`
	// Strangers lists servers that this one has contacted and that have another cluster's state.
	Strangers []string `json:"strangers,omitempty"`
	// Broken lists problems that don't stop the server from serving.
	Broken []string `json:"broken,omitempty"`
	// BrokenKinds maps the entries of Broken to their machine-readable kinds.
	BrokenKinds map[string]string `json:"broken_kinds,omitempty"`
}
