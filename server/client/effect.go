package client

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"
)

// PreviewRequest describes a change to preview. Unlike a dry run, it can combine writes and deletions.
type PreviewRequest struct {
	Resources []Resource `json:"resources,omitempty"`
	// Delete lists the resources to delete. Those that don't exist are ignored.
	Delete []Ref `json:"delete,omitempty"`
	// Set and Prune are as in ApplyRequest. Prune also deletes the members of any sets in Delete.
	Set   string `json:"set,omitempty"`
	Prune bool   `json:"prune,omitempty"`

	// Drain, Undo and Rollout are actions to preview, after any writes and deletions.
	Drain   *DrainPreview   `json:"drain,omitempty"`
	Undo    *UndoPreview    `json:"undo,omitempty"`
	Rollout *RolloutPreview `json:"rollout,omitempty"`
}

// DrainPreview describes the drain of a node or an instance.
type DrainPreview struct {
	Ref     Ref          `json:"ref"`
	Request DrainRequest `json:"request,omitzero"`
}

// UndoPreview describes an undo in the history of Kind, which is KindIntention or KindRoute.
type UndoPreview struct {
	Kind    Kind        `json:"kind"`
	Request UndoRequest `json:"request"`
}

// RolloutPreview describes an action on a rollout.
type RolloutPreview struct {
	Ref     Ref           `json:"ref"`
	Action  RolloutAction `json:"action"`
	Request SteerRequest  `json:"request,omitzero"`
}

// EffectHeader is the request header that overrides whether a Result has an Effect. Its value is EffectInclude or EffectSkip.
const EffectHeader = "Mesh-Effect"

// The values of EffectHeader.
const (
	EffectInclude = "include"
	EffectSkip    = "skip"
)

type effectKey struct{}

// WithEffect returns a context in which real writes also return their Effect. The servers compute it while they commit, so it can
// delay the response by a second or two, but never the write.
func WithEffect(ctx context.Context) context.Context {
	return context.WithValue(ctx, effectKey{}, EffectInclude)
}

// WithoutEffect returns a context in which not even dry runs return an Effect, so they never wait for hosts.
func WithoutEffect(ctx context.Context) context.Context {
	return context.WithValue(ctx, effectKey{}, EffectSkip)
}

func setEffectHeader(req *http.Request) {
	if value, ok := req.Context().Value(effectKey{}).(string); ok {
		req.Header.Set(EffectHeader, value)
	}
}

// An Effect is what a change would do to calls. It names only what the caller may read.
type Effect struct {
	// Findings has at most MaxFindings entries, the most severe first.
	Findings []Finding `json:"findings,omitempty"`
	// Omitted counts the findings beyond MaxFindings, except for gains, which a last finding sums up.
	Omitted int `json:"omitted,omitempty"`
	// Incomplete has a sentence for each reason why findings may be missing.
	Incomplete []string `json:"incomplete,omitempty"`
}

// MaxFindings limits the size of an Effect.
const MaxFindings = 200

// A FindingType classifies a Finding.
type FindingType string

// The types of findings, the most severe first.
const (
	// FindingCut means that a recent caller loses its access or its destination.
	FindingCut FindingType = "cut"
	// FindingMayCut means that the outcome depends on something that the servers don't know, such as a request's headers.
	FindingMayCut FindingType = "may_cut"
	// FindingUnprotected means that a protection, such as an authorizer, is removed.
	FindingUnprotected FindingType = "unprotected"
	// FindingGain means that a caller gains access.
	FindingGain FindingType = "gain"
)

// A Finding is one consequence of a change.
type Finding struct {
	Type FindingType `json:"type"`
	// Source and Destination are as in an intention, such as "web", "shop/web" or "dc2:web". Source is empty for FindingUnprotected,
	// and describes a process or an address for a caller outside the mesh.
	Source      string `json:"source,omitempty"`
	Destination string `json:"destination,omitempty"`
	// Open counts the caller's open sessions.
	Open int64 `json:"open,omitempty"`
	// Last is the time of the caller's most recent call, if it is known.
	Last time.Time `json:"last,omitzero"`
	// Text is the whole finding as a sentence, such as "this change cuts web → db (3 open sessions): no intention allows it".
	Text string `json:"text"`
}

// Warnings returns the sentences that a client shows as warnings: all findings but gains, and why there may be more.
func (e Effect) Warnings() []string {
	var warnings []string

	for _, finding := range e.Findings {
		if finding.Type != FindingGain {
			warnings = append(warnings, finding.Text)
		}
	}
	if e.Omitted > 0 {
		warnings = append(warnings, fmt.Sprintf("this change affects %d more callers", e.Omitted))
	}

	return append(warnings, e.Incomplete...)
}

// Gains returns a sentence for each caller that gains access.
func (e Effect) Gains() []string {
	var gains []string

	for _, finding := range e.Findings {
		if finding.Type == FindingGain {
			gains = append(gains, finding.Text)
		}
	}

	return gains
}

// Cuts reports whether the change cuts, or may cut, any caller.
func (e Effect) Cuts() bool {
	return slices.ContainsFunc(e.Findings, func(f Finding) bool { return f.Type == FindingCut || f.Type == FindingMayCut })
}

// ErrNoPreview means that the servers are too old to compute an Effect.
//
// Only for 0.7.0: the next release can drop this.
var ErrNoPreview = errors.New("no preview of this change's effect on live calls: the servers run 0.7.0, which can't compute one")

// Preview returns what a change would do to calls. It needs only permission to read the resources. It returns an error for a change
// that the servers would reject.
func (c *Client) Preview(ctx context.Context, req PreviewRequest) (Effect, error) {
	effect, err := do[Effect](ctx, c, http.MethodPost, "/v1/preview", req)
	if CodeOf(err) == CodeNotFound { // the route itself never responds with this code
		return Effect{}, ErrNoPreview
	}

	return effect, err
}

// PreviewWithin is Preview for a client that only shows the result. If the preview fails or takes longer than limit, Effect.Incomplete
// says that it is missing.
func (c *Client) PreviewWithin(ctx context.Context, limit time.Duration, req PreviewRequest) Effect {
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	effect, err := c.Preview(limited, req)

	switch {
	case err == nil:
		return effect
	case errors.Is(err, ErrNoPreview):
		return Effect{Incomplete: []string{err.Error()}}
	case limited.Err() != nil:
		return Effect{Incomplete: []string{fmt.Sprintf("no preview of this change's effect on live calls: it took longer than %s", limit)}}
	default:
		return Effect{Incomplete: []string{"no preview of this change's effect on live calls: " + err.Error()}}
	}
}
