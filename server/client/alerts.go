package client

import (
	"context"
	"net/http"
	"time"
)

// The values of Alert.EndReason.
const (
	// EndNoTraffic means that the affected calls stopped, so the problem may still exist.
	EndNoTraffic = "no_traffic"
	// EndUnconfirmed means that the alert ended without evidence of a recovery.
	EndUnconfirmed = "unconfirmed"
)

// An Alert is an active problem in the mesh.
type Alert struct {
	// ID is stable for the lifetime of the alert. It consists of the code and the subject.
	ID string `json:"id"`
	// Code is the type of problem, such as "service_down", "denied" or "certificate".
	Code string `json:"code"`
	// Severity is FactFail or FactWarn.
	Severity string `json:"severity"`
	// Summary describes the problem, Cause its likely cause, and Remedy how to fix it.
	Summary string `json:"summary"`
	Cause   string `json:"cause,omitempty"`
	Remedy  string `json:"remedy,omitempty"`
	// Command is the part of the remedy that can be pasted into a shell.
	Command string `json:"command,omitempty"`
	// Service and its caller Source are "namespace/name".
	Service string `json:"service,omitempty"`
	Source  string `json:"source,omitempty"`
	Node    string `json:"node,omitempty"`
	Server  string `json:"server,omitempty"`
	// Since is when it was first seen.
	Since time.Time `json:"since,omitzero"`
	// EndReason is set if the alert has ended, but its problem isn't known to be fixed: EndNoTraffic or EndUnconfirmed.
	EndReason string `json:"end_reason,omitempty"`
	// CausedBy is the ID of the root cause if this alert is a symptom. Path lists the services from the cause to the symptom, such as
	// "default/db → default/orders → default/web". Services that the caller may not read appear as "…".
	CausedBy string `json:"caused_by,omitempty"`
	Path     string `json:"path,omitempty"`
	// Symptoms is set only in a Notice. The pointer keeps an Alert comparable.
	Symptoms *[]Alert `json:"symptoms,omitempty"`
	// Incident identifies this occurrence of the alert. Pass it to Client.Incident or Client.Acknowledge. For a root cause, it
	// equals Incident.ID. It is empty if the alert is not on record.
	Incident string `json:"incident,omitempty"`
	// URL is the address of the incident in the web UI. It is set only in a Notice.
	URL string `json:"url,omitempty"`
	// Acknowledged and Silenced are set while an acknowledgment or a silence applies. A resolved alert keeps the ones that it ended with.
	Acknowledged *Acknowledgment `json:"acknowledged,omitempty"`
	Silenced     *Silence        `json:"silenced,omitempty"`
}

// Alerts is the response to GET /v1/alerts.
type Alerts struct {
	// Alerts is sorted with the most severe incident first. Each root cause is followed by its symptoms.
	Alerts []Alert `json:"alerts"`
}

// Alerts returns the active alerts that are visible to the caller.
func (c *Client) Alerts(ctx context.Context) (Alerts, error) {
	return do[Alerts](ctx, c, http.MethodGet, "/v1/alerts", nil)
}

// A Notice is the payload sent to a webhook. It lists the changes since the previous notice.
type Notice struct {
	TrustDomain string `json:"trust_domain"`
	// Text is a human-readable version of the notice, in the field that Slack and Mattermost display.
	Text     string          `json:"text"`
	Firing   []Alert         `json:"firing,omitempty"`
	Resolved []Alert         `json:"resolved,omitempty"`
	Events   []TimelineEvent `json:"events,omitempty"`
}

// Deliveries is the response to POST /v1/alerts/test.
type Deliveries struct {
	Deliveries []Delivery `json:"deliveries"`
}

// A Delivery reports whether a receiver accepted an alert.
type Delivery struct {
	// Receiver identifies the receiver in server.hcl, such as "webhooks[0]".
	Receiver string `json:"receiver"`
	Error    string `json:"error,omitempty"`
}

// TestAlerts asks the server to send a test alert to each of its receivers.
func (c *Client) TestAlerts(ctx context.Context) (Deliveries, error) {
	return do[Deliveries](ctx, c, http.MethodPost, "/v1/alerts/test", nil)
}
