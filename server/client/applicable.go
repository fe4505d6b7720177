package client

import (
	"context"
	"net/http"

	"github.com/meshd/meshd/catalog"
)

// An IntentionState says whether an intention decides the calls that a query asked about.
type IntentionState string

// The states.
const (
	// IntentionActive decides at least some of the calls.
	IntentionActive IntentionState = "active"
	// IntentionOverridden decides none of them, because other intentions take precedence.
	IntentionOverridden IntentionState = "overridden"
	// IntentionExpired has expired.
	IntentionExpired IntentionState = "expired"
	// IntentionObserved is in observe mode, and isn't enforced.
	IntentionObserved IntentionState = "observed"
	// IntentionInactive has no effect for the reason in the note, such as a destination that isn't exported.
	IntentionInactive IntentionState = "inactive"
)

// An ApplicableIntention is a stored intention, and its part in the calls that a query asked about.
type ApplicableIntention struct {
	Item

	State IntentionState `json:"state"`
	// Note adds what the spec doesn't show, such as the intention that overrides it, or a label's services.
	Note string `json:"note,omitempty"`
}

// ApplicableIntentions is the response to GET /v1/intentions/applicable.
type ApplicableIntentions struct {
	Position catalog.Position `json:"position"`
	// Items are in order of precedence.
	Items []ApplicableIntention `json:"items"`
	// Notes describe what else decides the calls, such as a namespace's observe mode.
	Notes []string `json:"notes,omitempty"`
	// Incomplete means that the token may not read everything that applies. Notes then says so too.
	Incomplete bool `json:"incomplete,omitzero"`
}

// ApplicableIntentions returns the intentions that match any call from source to destination, including those with
// wildcards, labels and peers. Both use an intention's syntax, and an empty one matches everything. A 0.7.0 server
// responds with CodeNotFound.
//
// The result includes intentions that other teams own. To manage intentions, use List.
func (c *Client) ApplicableIntentions(ctx context.Context, source, destination string) (ApplicableIntentions, error) {
	query := parameters("source", source, "destination", destination)

	return do[ApplicableIntentions](ctx, c, http.MethodGet, "/v1/intentions/applicable?"+query.Encode(), nil)
}
