package client

import (
	"context"
	"net/http"
)

// DeleteRequest lists resources to delete atomically.
type DeleteRequest struct {
	Resources []Ref `json:"resources"`
	// Prune also deletes the members of any sets in Resources.
	Prune  bool `json:"prune,omitempty"`
	DryRun bool `json:"dry_run,omitempty"`
	// RefuseConnected is as in ApplyRequest.
	RefuseConnected bool `json:"refuse_connected,omitempty"`
}

// DeleteAll deletes resources atomically. It returns an *Error with CodeNotFound if one does not exist. It can take up to two
// minutes.
func (c *Client) DeleteAll(ctx context.Context, req DeleteRequest) (Result, error) {
	return doWithin[Result](ctx, c, max(c.timeout, longTimeout), http.MethodPost, "/v1/delete", req)
}
