package state

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// Drain marks an instance or a whole node as accepting no new traffic. It is separate from the agent's registrations, which
// continue as before.
type Drain struct {
	By     string    `json:"by"`
	Since  time.Time `json:"since"`
	Reason string    `json:"reason,omitempty"`
	// CloseSessionsWithin, if not 0, is how long open sessions may last.
	CloseSessionsWithin catalog.Duration `json:"close_sessions_within,omitzero"`
}

// Drained returns the operator's drain that applies to an instance (its own or its node's) and the newer of their revisions. An unreadable
// drain record still counts as a drain.
func (s *Snapshot) Drained(key catalog.InstanceKey) (drain Drain, revision uint64, ok bool) {
	node, ofNode := NodeDrains.Get(s, key.Node)
	own, ofInstance := InstanceDrains.Get(s, key)
	drain = node.Value
	if ofInstance {
		drain = own.Value
	}
	return drain, max(node.Revision, own.Revision), ofNode || ofInstance
}
