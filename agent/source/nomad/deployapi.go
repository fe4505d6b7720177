package nomad

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"slices"

	"github.com/meshd/meshd/agent/source"
)

// A deploymentRef identifies a deployment.
type deploymentRef struct {
	Namespace string `json:"namespace"`
	ID        string `json:"id"`
}

// deploymentAPI reads and changes one deployment. These are the only writes that the agent sends to Nomad.
type deploymentAPI struct {
	cfg Config
	deploymentRef
}

// call sends a POST request if there is a body, and otherwise a GET request.
func (d deploymentAPI) call(ctx context.Context, path string, body map[string]any, response any) error {
	api, err := d.cfg.api()
	if err != nil {
		return err
	}
	defer api.Transport.CloseIdleConnections()
	query := url.Values{"namespace": {d.Namespace}}
	if body == nil {
		_, err = get(ctx, api, path, query, response)
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return api.Post(ctx, path, query, body)
}

func (d deploymentAPI) read(ctx context.Context) (current deployment, err error) {
	if err = d.call(ctx, "/v1/deployment/"+url.PathEscape(d.ID), nil, &current); errors.Is(err, source.ErrNotFound) {
		return deployment{Status: statusGone}, nil
	}
	return current, err
}

// setPaused needs the pause-deployment capability.
func (d deploymentAPI) setPaused(ctx context.Context, paused bool) error {
	return d.call(ctx, "/v1/deployment/pause/"+url.PathEscape(d.ID), map[string]any{"DeploymentID": d.ID, "Pause": paused}, nil)
}

// setHealth needs the set-alloc-health-deployment capability. An unhealthy allocation fails its deployment.
func (d deploymentAPI) setHealth(ctx context.Context, allocation string, healthy bool) error {
	field := "UnhealthyAllocationIDs"
	if healthy {
		field = "HealthyAllocationIDs"
	}
	return d.call(ctx, "/v1/deployment/allocation-health/"+url.PathEscape(d.ID), map[string]any{"DeploymentID": d.ID, field: []string{allocation}}, nil)
}

// jobVersion is one version in a job's history.
type jobVersion struct {
	Version          int
	Stable           bool
	Meta, TaskGroups json.RawMessage
}

// rollbackTarget returns the latest stable version before version. history is sorted newest first. There is no target if the job has
// changed since, or if the version repeats a stable one: then it is a rollback itself, and undoing it could go on forever.
func rollbackTarget(history []jobVersion, version int) (target int, ok bool) {
	if len(history) == 0 || history[0].Version != version {
		return 0, false
	}
	stable := slices.DeleteFunc(slices.Clone(history[1:]), func(v jobVersion) bool { return !v.Stable })
	if len(stable) == 0 || slices.ContainsFunc(stable, func(v jobVersion) bool {
		return bytes.Equal(v.TaskGroups, history[0].TaskGroups) && bytes.Equal(v.Meta, history[0].Meta)
	}) {
		return 0, false
	}
	return stable[0].Version, true
}

// revert does for a completed deployment what auto_revert does for a failed one, and returns what happened. It needs the revert-job
// capability.
func (d deploymentAPI) revert(ctx context.Context, completed deployment) (outcome string, err error) {
	var history struct{ Versions []jobVersion }
	path := "/v1/job/" + url.PathEscape(completed.JobID)
	if err := d.call(ctx, path+"/versions", nil, &history); err != nil && !errors.Is(err, source.ErrNotFound) {
		return "", err
	}
	target, ok := rollbackTarget(history.Versions, completed.JobVersion)
	if !ok {
		return "there is no version to revert to", nil
	}
	err = d.call(ctx, path+"/revert", map[string]any{"JobID": completed.JobID, "JobVersion": target, "EnforcePriorVersion": completed.JobVersion}, nil)
	if errors.Is(err, source.ErrForbidden) {
		return fmt.Sprintf("revert it to version %d yourself, because the agent's token lacks the revert-job capability", target), nil
	}
	return fmt.Sprintf("reverted it to version %d", target), err
}
