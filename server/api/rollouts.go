package api

import (
	"encoding/json"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// rolloutRoutes returns the rollout and drill routes, beyond the standard routes of every kind.
func (a *API) rolloutRoutes() []route {
	const drills = "/v1/drills/{namespace}/{name}"
	kind, service := a.collection(client.KindRollout), a.collection(client.KindService)
	steer := func(action client.RolloutAction, summary string) route {
		return route{http.MethodPost, pattern(client.KindRollout) + "/" + string(action), acl.Write, acl.Service, one(kind), a.steer(action), operation{
			summary: summary, body: client.SteerRequest{}, answer: client.Result{}, errors: conflicts, kind: kind, query: []parameter{
				{"revision", "The revision that the rollout must have. The action fails if the rollout was replaced or edited", integer(1, 0)},
				{"state", "The state that the action must start from, such as paused", text},
			},
		}}
	}
	return []route{
		steer(client.RolloutPause, "Pause a rollout at its current step"),
		steer(client.RolloutResume, "Resume a paused rollout, or restart one that was rolled back"),
		steer(client.RolloutPromote, "Advance a rollout to its next step immediately"),
		steer(client.RolloutUndo, "Roll back all traffic to the old version"),
		{http.MethodGet, drills, acl.Read, acl.Service, one(service), a.drills, operation{
			summary: "List the recent fault drills of a service, newest first", answer: client.Drills{}, query: []parameter{stale, maxStale}, errors: absent, kind: service,
		}},
		{http.MethodPut, drills, acl.Write, acl.Service, one(service), a.startDrill, operation{
			summary: "Start a fault drill", body: traffic.Drill{}, answer: client.Result{}, errors: conflicts, kind: service,
		}},
		{http.MethodDelete, drills, acl.Write, acl.Service, one(service), a.stopDrill, operation{
			summary: "Stop a fault drill early", answer: client.Result{}, errors: absent, kind: service,
		}},
	}
}

// serviceIn returns the service named in the URL, whose resource must exist.
func (c *call) serviceIn(s *state.Snapshot) (catalog.Name, error) {
	_, err := c.item(s)
	return catalog.Name{Namespace: c.PathValue("namespace"), Name: c.PathValue("name")}, err
}

// changeService runs a transaction on the service named in the URL. No commit validates a rejection or a no-op, so the state must be fresh.
func (a *API) changeService(c *call, note string, change func(*resource.Transaction, catalog.Name) error) (client.Result, error) {
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil {
		return client.Result{}, err
	}
	return a.transact(c, note, false, func(t *resource.Transaction) error {
		service, err := c.serviceIn(t.Tx().Snapshot())
		if err != nil {
			return err
		}
		return change(t, service)
	})
}

func (a *API) steer(action client.RolloutAction) func(*call) (any, error) {
	return func(c *call) (any, error) {
		req, err := optionalBody[client.SteerRequest](c, "request")
		if err != nil {
			return nil, err
		}
		if len(req.Reason) > maxReason || strings.ContainsFunc(req.Reason, unicode.IsControl) {
			return nil, apierr.BadField("reason", "must be a single line of at most %d bytes", maxReason)
		}

		if err := readSteerConditions(c, &req); err != nil {
			return nil, err
		}

		var steered catalog.Name
		result, err := a.changeService(c, strings.TrimSuffix(string(action)+": "+req.Reason, ": "), func(t *resource.Transaction, service catalog.Name) error {
			steered = service
			return t.SteerRollout(service, action, req)
		})
		if err == nil && result.DryRun { // the caller can't read the outcome afterward
			shift, _ := state.Shifts.Get(a.cfg.State.Updated(c.Context()), steered)
			result.Changes[0].After, err = json.Marshal(shift.Value.Shift)
		}

		return result, err
	}
}

// readSteerConditions reads the query parameters that identify the rollout that the user saw. Empty ones are errors, or an
// unset variable would make the action unconditional.
func readSteerConditions(c *call, req *client.SteerRequest) error {
	query := c.URL.Query()

	if query.Has("revision") {
		revision, err := strconv.ParseUint(query.Get("revision"), 10, 64)
		if err != nil || revision == 0 {
			return apierr.BadField("revision", "%q is not a valid revision", query.Get("revision"))
		}

		req.Revision = revision
	}

	req.State = traffic.Phase(query.Get("state"))

	states := []traffic.Phase{traffic.Waiting, traffic.Running, traffic.Held, traffic.Paused, traffic.Done, traffic.Returned}
	if query.Has("state") && !slices.Contains(states, req.State) {
		return apierr.BadField("state", "%q must be one of %v", req.State, states)
	}

	return nil
}
