package client

import (
	"context"
	"net/http"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
)

// Flows returns the traffic history for a time window.
func (c *Client) Flows(ctx context.Context, w flow.Window) (flow.Report, error) {
	return do[flow.Report](ctx, c, http.MethodGet, "/v1/flows?"+w.Values().Encode(), nil)
}

// The kinds of a TimelineEvent.
const (
	TimelineApply        = "apply"
	TimelineRegistration = "registration"
	TimelineHealth       = "health"
	TimelineEjection     = "ejection"
	TimelineCut          = "cut"
	TimelineCertificate  = "certificate"
	TimelineLeader       = "leader"
	TimelineRollout      = "rollout"
	TimelineDrill        = "drill"
)

// TimelineKinds lists the kinds of a TimelineEvent.
func TimelineKinds() []string {
	return []string{
		TimelineApply, TimelineRegistration, TimelineHealth, TimelineEjection, TimelineCertificate, TimelineLeader, TimelineRollout, TimelineDrill,
		TimelineCut,
	}
}

// The values of TimelineEvent.Detail.
const (
	// EventCrashed is a health event for a process exit that Nomad or a container engine didn't ask for.
	EventCrashed = "crashed"
	// EventStarting is a health event for an instance whose health was unknown.
	EventStarting = "starting"
	// EventNewVersion is a registration event that changed an instance's version.
	EventNewVersion = "new-version"
	// EventRemoved is a registration event that removed an instance.
	EventRemoved = "removed"
)

// A TimelineEvent is an event in the mesh. Visibility depends on the first of Resource, Service and Node that is set: the
// caller must be able to read it. If none is set, only operators see the event. A cut is also visible to readers of its Source.
type TimelineEvent struct {
	// ID is the same on all servers.
	ID      string    `json:"id"`
	Time    time.Time `json:"time"`
	Kind    string    `json:"kind"`
	Summary string    `json:"summary"`
	// Service and its caller Source are "namespace/name". Either part may be "*".
	Service string `json:"service,omitempty"`
	Source  string `json:"source,omitempty"`
	Node    string `json:"node,omitempty"`
	// Instance is set if an instance's registration or health changed. Health and Drained are its state after a change
	// of health.
	Instance string         `json:"instance,omitempty"`
	Health   catalog.Health `json:"health,omitempty"`
	Drained  bool           `json:"drained,omitempty"`
	// Added is set if a registration created an instance, rather than changing or removing one.
	Added bool `json:"added,omitempty"`
	// Detail is empty, or says more about an instance's event; see EventCrashed.
	Detail string `json:"detail,omitempty"`
	// Resource and Name identify the written resource, By its author, and Revision the commit.
	Resource Kind   `json:"resource,omitempty"`
	Name     string `json:"name,omitempty"`
	By       string `json:"by,omitempty"`
	Revision uint64 `json:"revision,omitempty"`
}

// TimelineQuery filters events. A zero field matches all events.
type TimelineQuery struct {
	Since, Until time.Time
	// Service is SERVICE, NAMESPACE/SERVICE or NAMESPACE/*, and matches the source or the destination.
	Service string
	Kind    string
	// Dependencies adds the events of everything that Service calls, directly or through other services.
	Dependencies bool
	// Limit is 100 if it is 0.
	Limit int
}

// Timeline is the response to GET /v1/events.
type Timeline struct {
	// Events is sorted newest first. Total is the number of events before the limit was applied.
	Events []TimelineEvent `json:"events"`
	Total  int             `json:"total"`
}

// Timeline returns the mesh events that match a query.
func (c *Client) Timeline(ctx context.Context, q TimelineQuery) (Timeline, error) {
	v := flow.Window{Since: q.Since, Until: q.Until, Limit: q.Limit}.Values()
	for name, text := range map[string]string{"service": q.Service, "kind": q.Kind} {
		if text != "" {
			v.Set(name, text)
		}
	}
	if q.Dependencies {
		v.Set("dependencies", "true")
	}
	return do[Timeline](ctx, c, http.MethodGet, "/v1/events?"+v.Encode(), nil)
}

// Evidence describes the recorded calls that a Suggestion or Impact is based on.
type Evidence struct {
	// Calls is the number of distinct calls examined, and Since is when the oldest was first seen.
	Calls int       `json:"calls"`
	Since time.Time `json:"since,omitzero"`
	flow.Coverage
	// Notes describe the limitations of the recorded data.
	Notes []string `json:"notes,omitempty"`
}

// SuggestQuery selects the calls to suggest intentions for.
type SuggestQuery struct {
	// Source and Destination are as in a flow.Query.
	Source, Destination string
	// Since leaves out calls that were last made before it.
	Since time.Time
	// Denied also includes calls that were never allowed: those that were denied, or failed before intentions were evaluated.
	Denied bool
	// NoRules allows whole ports instead of methods and paths.
	NoRules bool
}

// Suggestion is the minimal set of intentions that covers the recorded calls.
type Suggestion struct {
	Intentions []intentions.Intention `json:"intentions"`
	// NeverAllowed is the number of calls that are omitted because SuggestQuery.Denied isn't set.
	NeverAllowed int `json:"never_allowed,omitempty"`
	Evidence
}

// Suggest proposes intentions for the recorded calls. It changes nothing.
func (c *Client) Suggest(ctx context.Context, q SuggestQuery) (Suggestion, error) {
	v := flow.Window{Source: q.Source, Destination: q.Destination, Since: q.Since}.Values()
	for name, on := range map[string]bool{"denied": q.Denied, "no_rules": q.NoRules} {
		if on {
			v.Set(name, "true")
		}
	}
	return do[Suggestion](ctx, c, http.MethodGet, "/v1/intentions/suggest?"+v.Encode(), nil)
}

// PlanRequest is a proposed change to intentions.
type PlanRequest struct {
	// Intentions lists the intentions to write, and Delete those to delete.
	Intentions []intentions.Intention `json:"intentions,omitempty"`
	Delete     []IntentionName        `json:"delete,omitempty"`
	// Prune names a set whose other intentions would be deleted. If Only is set, all other intentions would be deleted.
	Prune string `json:"prune,omitempty"`
	Only  bool   `json:"only,omitempty"`
	// Since leaves out calls that were last made before it.
	Since time.Time `json:"since,omitzero"`
}

// IntentionName names an intention.
type IntentionName struct {
	Source      string `json:"source"`
	Destination string `json:"destination"`
}

// Impact describes how a change to intentions would affect the recorded calls.
type Impact struct {
	// Breaks lists the calls that would be denied, and Opens those that would be allowed. Unsure lists the calls whose outcome can't be
	// determined from the recorded data.
	Breaks []AffectedCall `json:"breaks"`
	Opens  []AffectedCall `json:"opens"`
	Unsure []AffectedCall `json:"unsure"`
	Evidence
}

// AffectedCall is a recorded call whose outcome may change.
type AffectedCall struct {
	flow.Call
	// Count is the number of calls in the last 24 hours.
	Count uint64    `json:"count"`
	First time.Time `json:"first"`
	Last  time.Time `json:"last"`
	// Why describes what would determine the outcome.
	Why string `json:"why"`
}

// Plan previews which recorded calls a change would deny or allow, without applying it.
func (c *Client) Plan(ctx context.Context, req PlanRequest) (Impact, error) {
	return do[Impact](ctx, c, http.MethodPost, "/v1/intentions/plan", req)
}
