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
	// PruneConnected and RefuseConnected are as in ApplyRequest.
	PruneConnected  bool `json:"prune_connected,omitempty"`
	RefuseConnected bool `json:"refuse_connected,omitempty"`
}

// DeleteAll deletes resources atomically. It returns an *Error with CodeNotFound if one does not exist. It can take up to two
// minutes.
func (c *Client) DeleteAll(ctx context.Context, req DeleteRequest) (Result, error) {
	return sendPrune(req.Prune, &req.PruneConnected, &req.RefuseConnected, func() (Result, error) {
		return doWithin[Result](ctx, c, max(c.timeout, longTimeout), http.MethodPost, "/v1/delete", req)
	})
}

// sendPrune sends a request that may prune, and adjusts its two fields about connected hosts so that 0.7.0 servers treat those
// hosts as newer servers do.
//
// Only for 0.7.0: the next release can drop this.
func sendPrune(prune bool, pruneConnected, refuseConnected *bool, send func() (Result, error)) (Result, error) {
	*pruneConnected = prune && *pruneConnected && !*refuseConnected
	*refuseConnected = prune && !*pruneConnected

	result, err := send()
	if *pruneConnected && CodeOf(err) == CodeInvalid {
		// 0.7.0 rejects the field, and prunes connected hosts without it. A request that is invalid for another reason fails again.
		*pruneConnected = false
		return send()
	}

	return result, err
}
