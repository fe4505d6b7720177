package state

import "time"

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
