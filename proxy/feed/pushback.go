package feed

import (
	"net/netip"
)

// maxQueuedPushBacks limits the requests that wait to be sent.
const maxQueuedPushBacks = 256

// PushBack asks the agent to drop new SYNs to one dialed address of a captured listener, for about a second. There is no response.
type PushBack struct {
	Listener string         `json:"listener"`
	Dialed   netip.AddrPort `json:"dialed"`
}

// PushBack sends a PushBack to the agent. It doesn't block, and may be called from any goroutine. The request is lost if no agent is
// attached, or if too many are waiting.
func (c *Client) PushBack(listener string, dialed netip.AddrPort) {
	select {
	case c.pushBacks <- PushBack{Listener: listener, Dialed: dialed}:
	default:
	}
}
