package client

import (
	"context"
	"encoding/json"
	"net/http"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// Routing describes where a route and service policy send a request.
type Routing struct {
	// Rule is the index of the rule that matches, -1 if none does.
	Rule int `json:"rule"`
	// Redirect is the location that the caller's proxy redirects to. If it is set, Ways is empty.
	Redirect string `json:"redirect,omitempty"`
	// Ways lists the possible destinations. There are several if the choice is random or depends on the caller's host.
	Ways []Way `json:"ways,omitempty"`
	// OtherTargets lists the destinations of the route's other rules, if the query has no method and path.
	OtherTargets []traffic.Target `json:"other_targets,omitempty"`
}

// A Way is one possible destination of a request, with the settings that apply to it. A caller's upstream configuration can
// tighten those settings.
type Way struct {
	traffic.Target
	Percent float64        `json:"percent"`
	Why     traffic.Reason `json:"why"`
	// Instances lists the instances that can serve the request, as "NODE/ID".
	Instances []string         `json:"instances"`
	Timeouts  catalog.Timeouts `json:"timeouts"`
	// Retry has a single attempt if this request isn't retried.
	Retry   traffic.Retry     `json:"retry"`
	Balance traffic.Algorithm `json:"balance,omitempty"`
}

// MarshalJSON always includes timeouts.idle, which scripts rely on, even if that timeout is off.
func (w Way) MarshalJSON() ([]byte, error) {
	type fields Way // without this method

	type timeouts struct {
		catalog.Timeouts
		Idle catalog.Duration `json:"idle"`
	}

	return json.Marshal(struct {
		fields
		Timeouts timeouts `json:"timeouts"`
	}{fields(w), timeouts{w.Timeouts, w.Timeouts.Idle}})
}

// Ejected reports how many callers have ejected an instance.
type Ejected struct {
	// By maps each node that reports the ejection to its reason.
	By map[string]string `json:"by"`
	// Callers is how many nodes call the service.
	Callers int `json:"callers"`
}

// RouteHistory is like History, but for routes and service policies. The selection's Destination is their service, and Source isn't used.
func (c *Client) RouteHistory(ctx context.Context, sel HistorySelection) (History, error) {
	return history(ctx, c, KindRoute, sel)
}

// UndoRoute is like Undo, but for a change to routes and service policies.
func (c *Client) UndoRoute(ctx context.Context, req UndoRequest) (Result, error) {
	return doWithin[Result](ctx, c, max(c.timeout, longTimeout), http.MethodPost, "/v1/routes/undo", req)
}

// IsTraffic reports whether the kind is route, service_policy or rollout. Such a resource belongs to a service, and is governed by the
// permissions for that service.
func (k Kind) IsTraffic() bool { return k == KindRoute || k == KindServicePolicy || k == KindRollout }
