package client

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
)

// The limits of acknowledgments and silences.
const (
	// MaxSilence is the maximum duration of a silence or an acknowledgment.
	MaxSilence = 30 * 24 * time.Hour
	// DefaultAcknowledgment is the duration of an acknowledgment that doesn't specify one.
	DefaultAcknowledgment = 24 * time.Hour
	// MaxComment is the maximum length of a comment, in bytes.
	MaxComment = 400
)

// The values of IncidentQuery.State.
const (
	IncidentOpen     = "open"
	IncidentResolved = "resolved"
)

// An Incident is the record of a root cause and its symptoms. It contains only the alerts that the caller may read. If the caller may
// not read the cause, each visible symptom is an incident of its own.
//
// The web UI lists incidents at #/incidents, and shows one at #/incidents?id=ID. Notifications link to that address.
type Incident struct {
	// ID is safe to use in a URL. If servers recorded the incident independently, it can change once, but the earlier ID keeps working.
	ID string `json:"id"`
	// Severity is the highest severity that any of its alerts reached: FactFail or FactWarn.
	Severity string `json:"severity"`
	// Start is when the first of its alerts was first seen, and End is when the last one was last seen. End is zero while it is open.
	Start time.Time `json:"start"`
	End   time.Time `json:"end,omitzero"`
	// Cause is the root cause. Its Acknowledged and Silenced fields apply to the incident.
	Cause IncidentAlert `json:"cause"`
	// Symptoms lists at most 100 symptoms, most severe first. MoreSymptoms is the number of symptoms that were left out.
	Symptoms     []IncidentAlert `json:"symptoms,omitempty"`
	MoreSymptoms int             `json:"more_symptoms,omitempty"`
	// Writable reports whether the caller has permission to acknowledge and silence the cause.
	Writable bool `json:"writable,omitempty"`
}

// An IncidentAlert is an alert in an Incident. In JSON, the fields of Alert are inline. Since is when it started.
type IncidentAlert struct {
	Alert
	// End is when the alert was last seen. It is zero while the alert is active.
	End time.Time `json:"end,omitzero"`
	// Writable reports whether the caller has permission to acknowledge and silence this alert.
	Writable bool `json:"writable,omitempty"`
}

// Incidents is the response to GET /v1/incidents.
type Incidents struct {
	// Incidents lists the open incidents first, and then the resolved ones, each newest first. Total is the number of incidents before the
	// limit was applied.
	Incidents []Incident `json:"incidents"`
	Total     int        `json:"total"`
}

// IncidentQuery filters incidents. A zero field matches all incidents.
type IncidentQuery struct {
	// Since and Until select the incidents that were open at any time between them.
	Since, Until time.Time
	// Service is SERVICE, NAMESPACE/SERVICE or NAMESPACE/*. It matches the service or source of the cause or of any symptom.
	Service string
	// State is IncidentOpen or IncidentResolved.
	State string
	// Limit is 100 if it is 0.
	Limit int
}

// An Acknowledgment says that someone is working on an incident. It doesn't stop notifications. It ends when the incident is resolved,
// or at Until if that is earlier.
//
// If it covers a symptom through a cause that the caller may not read, Incident and Comment are empty.
type Acknowledgment struct {
	// Incident identifies the acknowledged alert. For a symptom, that can be its cause.
	Incident string    `json:"incident,omitempty"`
	By       string    `json:"by"`
	At       time.Time `json:"at"`
	Until    time.Time `json:"until"`
	Comment  string    `json:"comment,omitempty"`
}

// AcknowledgeRequest is the body of PUT /v1/incidents/{id}/acknowledgment, such as {"comment": "restarting db", "duration": "4h"}.
type AcknowledgeRequest struct {
	// Duration is DefaultAcknowledgment if it is 0, and at most MaxSilence.
	Duration catalog.Duration `json:"duration,omitzero"`
	Comment  string           `json:"comment,omitempty"`
}

// Validate reports every problem as catalog.FieldErrors.
func (r AcknowledgeRequest) Validate() error {
	var p catalog.Problems
	checkMark(&p, cmp.Or(r.Duration, catalog.Duration(DefaultAcknowledgment)), r.Comment)

	return p.Err()
}

// A Silence stops notifications about matching alerts until it expires. It also covers their symptoms, but only the ones that its author
// had permission to silence. Silenced alerts are still listed and recorded.
//
// If it covers a symptom through a cause that the caller may not read, only By, At and Until are set.
type Silence struct {
	ID string `json:"id,omitempty"`
	// Exactly one of Alert, Service and Node is set, as in SilenceRequest. Service is "namespace/name".
	Alert   string    `json:"alert,omitempty"`
	Service string    `json:"service,omitempty"`
	Node    string    `json:"node,omitempty"`
	By      string    `json:"by"`
	At      time.Time `json:"at"`
	Until   time.Time `json:"until"`
	Comment string    `json:"comment,omitempty"`
	// Writable reports whether the caller has permission to delete the silence. It is not set inside an Alert.
	Writable bool `json:"writable,omitempty"`
}

// Target describes what the silence selects, such as "service default/api".
func (s Silence) Target() string {
	switch {
	case s.Service != "":
		return "service " + s.Service
	case s.Node != "":
		return "node " + s.Node
	default:
		return "alert " + s.Alert
	}
}

// SilenceRequest is the body of POST /v1/silences, such as {"alert": "errors/default/api", "duration": "2h", "comment": "known bug"}.
// Set exactly one of Alert, Service and Node.
type SilenceRequest struct {
	// Alert is the ID of an alert that is active or on record. The silence also applies if the alert resolves and fires again.
	Alert string `json:"alert,omitempty"`
	// Service is SERVICE or NAMESPACE/SERVICE. Service and Node match all alerts about them, including future ones.
	Service string `json:"service,omitempty"`
	Node    string `json:"node,omitempty"`
	// Duration is required, and at most MaxSilence.
	Duration catalog.Duration `json:"duration"`
	Comment  string           `json:"comment,omitempty"`
}

// Validate reports every problem as catalog.FieldErrors.
func (r SilenceRequest) Validate() error {
	var p catalog.Problems

	targets := slices.DeleteFunc([]string{r.Alert, r.Service, r.Node}, func(target string) bool { return target == "" })
	if len(targets) != 1 {
		p.Add("alert", "a silence needs exactly one target: an alert, a service or a node")
	}

	if r.Service != "" {
		_, err := catalog.ParseName(r.Service)
		p.Under("service", err)
	}
	if r.Node != "" {
		p.Under("node", catalog.CheckLabel(r.Node))
	}

	checkMark(&p, r.Duration, r.Comment)

	return p.Err()
}

func checkMark(p *catalog.Problems, duration catalog.Duration, comment string) {
	if duration.Std() < time.Second || duration.Std() > MaxSilence {
		p.Add("duration", "%s is out of range: must be between 1s and 30d", duration)
	}
	if len(comment) > MaxComment {
		p.Add("comment", "is %d bytes long: must be at most %d", len(comment), MaxComment)
	}
}

// Silences is the response to GET /v1/silences.
type Silences struct {
	// Silences lists the silences that have not expired, newest first.
	Silences []Silence `json:"silences"`
}

// Incidents returns the incidents that match a query. Reading incidents and silences works without a quorum.
// Changing them needs one, and needs write permission on the subject of the alert.
//
//	GET /v1/incidents?since=RFC3339&until=RFC3339&service=NAME&state=open|resolved&limit=N
func (c *Client) Incidents(ctx context.Context, q IncidentQuery) (Incidents, error) {
	values := flow.Window{Since: q.Since, Until: q.Until, Limit: q.Limit}.Values()
	if q.Service != "" {
		values.Set("service", q.Service)
	}
	if q.State != "" {
		values.Set("state", q.State)
	}

	return do[Incidents](ctx, c, http.MethodGet, "/v1/incidents?"+values.Encode(), nil)
}

// Incident returns an incident by its ID, or by the Incident field of any of its alerts. It fails with CodeNotFound if there is no such
// incident, or if the caller may not read it.
//
//	GET /v1/incidents/{id}
func (c *Client) Incident(ctx context.Context, id string) (Incident, error) {
	return do[Incident](ctx, c, http.MethodGet, incidentPath(id), nil)
}

// Acknowledge acknowledges the alert whose Incident field is id, and returns its incident. Pass Incident.ID to acknowledge the cause.
// That also covers the symptoms that the caller has permission to acknowledge. It replaces an earlier acknowledgment, and fails with
// CodeConflict if the incident is resolved.
//
//	PUT /v1/incidents/{id}/acknowledgment
func (c *Client) Acknowledge(ctx context.Context, id string, req AcknowledgeRequest) (Incident, error) {
	return do[Incident](ctx, c, http.MethodPut, incidentPath(id)+"/acknowledgment", req)
}

// Unacknowledge removes an acknowledgment, and returns the incident.
//
//	DELETE /v1/incidents/{id}/acknowledgment
func (c *Client) Unacknowledge(ctx context.Context, id string) (Incident, error) {
	return do[Incident](ctx, c, http.MethodDelete, incidentPath(id)+"/acknowledgment", nil)
}

// Silences returns the active silences whose subject the caller may read.
//
//	GET /v1/silences
func (c *Client) Silences(ctx context.Context) (Silences, error) {
	return do[Silences](ctx, c, http.MethodGet, "/v1/silences", nil)
}

// Silence creates a silence. It replaces the caller's earlier silence of the same target.
//
//	POST /v1/silences
func (c *Client) Silence(ctx context.Context, req SilenceRequest) (Silence, error) {
	return do[Silence](ctx, c, http.MethodPost, "/v1/silences", req)
}

// Unsilence deletes a silence before it expires, and returns it.
//
//	DELETE /v1/silences/{id}
func (c *Client) Unsilence(ctx context.Context, id string) (Silence, error) {
	return do[Silence](ctx, c, http.MethodDelete, "/v1/silences/"+url.PathEscape(id), nil)
}

func incidentPath(id string) string { return "/v1/incidents/" + url.PathEscape(id) }
