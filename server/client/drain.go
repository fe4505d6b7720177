package client

import (
	"context"
	"net/http"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// The limits of DrainRequest.CloseSessionsWithin.
const (
	MinCloseSessionsWithin = time.Second
	MaxCloseSessionsWithin = 24 * time.Hour
)

// DrainStatus describes the drain of a node or an instance, and the sessions that callers still have open to it. A session is a TCP
// connection, a UDP link, or a request or stream in progress.
type DrainStatus struct {
	// Position is at or after the drain. Pass it and Services to WaitCallers to wait until no new sessions arrive.
	Position catalog.Position `json:"position"`
	// Services lists the affected services that the client may read.
	Services []catalog.Name `json:"services"`
	// Drained and the request describe the resource's own drain. For an instance, they ignore the drain of its node.
	Drained bool `json:"drained"`
	DrainRequest
	// Since is when the drain started. An undrain with ?since= fails if another drain has replaced this one.
	Since time.Time `json:"since,omitzero"`
	// OpenSessions is the number of open sessions. Sessions lists the ones to services that the client may read, oldest first.
	OpenSessions uint64         `json:"open_sessions"`
	Sessions     []SessionGroup `json:"sessions"`
	// Incomplete explains why there may be more sessions than OpenSessions. It is empty if the count is exact.
	Incomplete string `json:"incomplete,omitempty"`
}

// SessionGroup summarizes one caller's open sessions to one port of an instance.
type SessionGroup struct {
	Source      spiffe.ID `json:"source"`
	Destination spiffe.ID `json:"destination"`
	Instance    string    `json:"instance"`
	Port        string    `json:"port"`
	Count       uint64    `json:"count"`
	// Since is when the oldest session started.
	Since time.Time `json:"since"`
}

// DrainStatus returns the drain status of a node or an instance, which doesn't have to be drained. It queries the host's proxy.
func (c *Client) DrainStatus(ctx context.Context, ref Ref) (DrainStatus, error) {
	return do[DrainStatus](ctx, c, http.MethodGet, ref.Path()+"/drain", nil)
}
