package client

import (
	"context"
	"net/http"
	"net/url"
	"strconv"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// KindRollout is a canary release. Its spec is a traffic.Rollout, and its status is a traffic.RolloutStatus. It is unrelated to the Rollout
// type, which reports the propagation of a change to proxies.
const KindRollout Kind = "rollout"

// A RolloutAction is an operation that a user can perform on a rollout.
type RolloutAction string

// The actions.
const (
	RolloutPause   RolloutAction = "pause"
	RolloutResume  RolloutAction = "resume"
	RolloutPromote RolloutAction = "promote"
	RolloutUndo    RolloutAction = "undo"
)

// SteerRequest is the optional body of a RolloutAction.
type SteerRequest struct {
	// Reason is recorded in the history.
	Reason string `json:"reason,omitempty"`
	// Full skips all remaining steps when promoting.
	Full bool `json:"full,omitzero"`
	// At is the percentage that the rollout must be at for a promotion to apply, so that a retry doesn't promote twice.
	At *float64 `json:"at,omitempty"`
	// Revision, unless it is 0, is the Item.Revision of the rollout that the user saw. The action fails with CodeConflict if the
	// rollout has been replaced or edited since. Like State, it is sent in the query, which 0.7.0 servers ignore.
	Revision uint64 `json:"-"`
	// State, unless it is empty, is the state that the action must start from. It keeps a resume from restarting a rollout that
	// has rolled back in the meantime.
	State traffic.Phase `json:"-"`
}

// WarningAlreadyServing is the code of the warning that a rollout's new version already receives all traffic.
const WarningAlreadyServing = "already_serving"

// Drills lists a service's recent fault drills, newest first.
type Drills struct {
	Drills []traffic.DrillReport `json:"drills"`
}

// RolloutRef returns the Ref of a service's rollout.
func RolloutRef(service catalog.Name) Ref {
	return Ref{Kind: KindRollout, Parts: []string{service.Namespace, service.Name}}
}

func rolloutForm() *Form {
	return formOf([]string{"name"}, func(r traffic.Rollout) (traffic.Rollout, []string) {
		return r.WithDefaults(), RolloutRef(r.Ref()).Parts
	})
}

// Steer pauses, resumes, promotes or undoes the rollout of a service.
func (c *Client) Steer(ctx context.Context, service catalog.Name, action RolloutAction, req SteerRequest) (Result, error) {
	query := parameters("state", string(req.State))
	if req.Revision != 0 {
		query.Set("revision", strconv.FormatUint(req.Revision, 10))
	}

	path := RolloutRef(service).Path() + "/" + string(action)
	if len(query) > 0 {
		path += "?" + query.Encode()
	}

	return do[Result](ctx, c, http.MethodPost, path, req)
}

// StartDrill starts a fault drill. It does nothing if an identical drill is already running.
func (c *Client) StartDrill(ctx context.Context, service catalog.Name, drill traffic.Drill) (Result, error) {
	return do[Result](ctx, c, http.MethodPut, drillPath(service), drill)
}

// StopDrill stops a service's fault drill early, if one is running.
func (c *Client) StopDrill(ctx context.Context, service catalog.Name) (Result, error) {
	return do[Result](ctx, c, http.MethodDelete, drillPath(service), nil)
}

// Drills returns the reports of a service's recent fault drills.
func (c *Client) Drills(ctx context.Context, service catalog.Name) (Drills, error) {
	return do[Drills](ctx, c, http.MethodGet, drillPath(service), nil)
}

func drillPath(service catalog.Name) string {
	return "/v1/drills/" + url.PathEscape(service.Namespace) + "/" + url.PathEscape(service.Name)
}
