package client

import (
	"context"
	"net/http"
)

// An IntentionDifference is a caller whose access depends on whether it runs in this mesh or in a peer mesh that is a datacenter.
type IntentionDifference struct {
	// Source is the peer's caller, such as "dc2:batch". Source and Destination can be wildcards.
	Source      string `json:"source"`
	Destination string `json:"destination"`
	// Open means that the peer's caller may be able to make calls that the local caller can't.
	Open bool `json:"open,omitzero"`
	// Text describes the difference, and ends with the command that aligns the decisions.
	Text string `json:"text"`
}

// IntentionDifferences is the response to GET /v1/intentions/differences.
type IntentionDifferences struct {
	// Differences lists the open differences first.
	Differences []IntentionDifference `json:"differences"`
	// Omitted counts the differences that didn't fit in the list.
	Omitted int `json:"omitted,omitzero"`
}

// IntentionDifferences returns the differences between local callers and the callers in other datacenters. It covers only destinations
// whose intentions the caller may read.
func (c *Client) IntentionDifferences(ctx context.Context) (IntentionDifferences, error) {
	return do[IntentionDifferences](ctx, c, http.MethodGet, "/v1/intentions/differences", nil)
}

// AlignRequest selects the calls to align. Source names a peer mesh that is a datacenter, as in "dc2:batch" or "dc2:*".
type AlignRequest struct {
	Source      string `json:"source"`
	Destination string `json:"destination"`
	DryRun      bool   `json:"dry_run,omitzero"`
}

// Align atomically gives another datacenter's callers the same decisions as the local callers with the same names.
func (c *Client) Align(ctx context.Context, req AlignRequest) (Result, error) {
	return doWithin[Result](ctx, c, max(c.timeout, longTimeout), http.MethodPost, "/v1/intentions/align", req)
}
