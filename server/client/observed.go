package client

import (
	"context"
	"net/http"
	"time"

	"github.com/meshd/meshd/intentions"
)

// JWTProviderStatus is the status of a jwt_provider.
type JWTProviderStatus struct {
	// Keys lists the IDs of the accepted keys. Withdrawn is the subset that the issuer no longer publishes.
	Keys      []string `json:"keys"`
	Withdrawn []string `json:"withdrawn,omitempty"`
	// Error is why the keys can't be fetched, and Failing is when the failures started.
	Error   string    `json:"error,omitempty"`
	Failing time.Time `json:"failing,omitzero"`
}

// An ObservedCall counts calls whose outcome would change if observe mode ended.
type ObservedCall struct {
	intentions.Observation

	// Source and Destination are written as in an intention.
	Source      string `json:"source"`
	Destination string `json:"destination"`
	Port        string `json:"port,omitempty"`
	// Method and Path are empty for connections. The path is a template, as in a flow.
	Method string `json:"method,omitempty"`
	Path   string `json:"path,omitempty"`
	// Calls is 0 for a connection or stream that was only seen while it was open.
	Calls uint64    `json:"calls"`
	Last  time.Time `json:"last"`
}

// Observed is the response to GET /v1/intentions/observed.
type Observed struct {
	Calls []ObservedCall `json:"calls"`
	// Outdated is the number of calls omitted because their intentions have since changed.
	Outdated uint64 `json:"outdated,omitzero"`
	// Silent lists the hosts whose calls are missing, and Inexact the hosts that couldn't count every call separately.
	Silent  []string `json:"silent,omitempty"`
	Inexact []string `json:"inexact,omitempty"`
}

// Observed lists the calls that would be affected by ending observe mode for intentions and namespaces. An empty source or
// destination and a zero time match all recorded calls.
func (c *Client) Observed(ctx context.Context, source, destination string, since time.Time) (Observed, error) {
	v := parameters("src", source, "dst", destination)
	if !since.IsZero() {
		v.Set("since", since.UTC().Format(time.RFC3339))
	}
	return do[Observed](ctx, c, http.MethodGet, "/v1/intentions/observed?"+v.Encode(), nil)
}

// An EnforceRequest selects intentions in observe mode to enforce: the one from Source to Destination or, if Source is empty,
// all whose destination falls within Destination.
type EnforceRequest struct {
	Source      string `json:"source,omitempty"`
	Destination string `json:"destination"`
	// Alone enforces the intentions even if others that cover the same calls remain in observe mode.
	Alone  bool `json:"alone,omitzero"`
	DryRun bool `json:"dry_run,omitzero"`
	// Digest, unless it is empty, is the Result.Digest of a dry run, whose changes the request must match.
	Digest string `json:"-"`
}

// Enforce atomically enforces intentions that are in observe mode.
func (c *Client) Enforce(ctx context.Context, req EnforceRequest) (Result, error) {
	path := "/v1/intentions/enforce"
	if req.Digest != "" {
		path += "?" + parameters("digest", req.Digest).Encode()
	}

	return doWithin[Result](ctx, c, max(c.timeout, longTimeout), http.MethodPost, path, req)
}
