package api

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// observed lists the calls whose outcome would have changed if the intentions and namespaces now in observe mode were enforced.
func (a *API) observed(c *call) (any, error) {
	for name := range c.URL.Query() {
		if name != "src" && name != "dst" && name != "since" {
			return nil, apierr.BadField(name, "unknown parameter: use src, dst or since")
		}
	}
	w, err := flow.ParseWindow(c.URL.Query(), a.cfg.Now())
	if err != nil {
		return nil, memoryError(err)
	}
	if w.By, w.Observed = flow.ByCall, true; w.Since.IsZero() {
		w.Since = a.cfg.Now().Add(-flow.CountsKept)
	}
	report, err := a.report(c, w)
	if err != nil {
		return nil, err
	}
	s, err := a.cfg.State.Fresh(c.Context())
	if err != nil {
		return nil, err
	}
	// An empty list for a mistyped destination would suggest that enforcing is safe.
	to, _ := flow.ParseServices(w.Destination)
	if _, known := state.Services.Get(s, to); !known && !to.IsZero() && to.Name != "*" {
		return nil, apierr.NotFound(client.KindService, to.Short(), nil)
	}
	return currentCalls(s, a.cfg.Info.TrustDomain, report), resource.CheckNamespace(s, c.who, to.Namespace)
}

// currentCalls aggregates the flows that were observed under the current intentions.
func currentCalls(s *state.Snapshot, trustDomain string, report flow.Report) client.Observed {
	out := client.Observed{Silent: report.Silent, Inexact: report.Inexact}
	policies, rows := map[catalog.Name]*intentions.Policy{}, map[client.ObservedCall]int{}
	for _, f := range report.Flows {
		to, o := flow.Service(f.Destination), f.Observation
		if _, ok := policies[to]; !ok {
			policies[to], _ = s.Policy(trustDomain, to) // an unreadable policy observes nothing
		}
		// A flow without services is a proxy's overflow bucket.
		if !to.IsZero() && o.Version != policies[to].Version(f.Source) {
			out.Outdated += f.Calls()
			continue
		}
		key := client.ObservedCall{
			Observation: intentions.Observation{Would: intentions.Action(o.Would), Intention: o.Intention, Reason: intentions.Reason(o.Reason)},
			Source:      flow.Short(f.Source, trustDomain), Destination: flow.Short(f.Destination, trustDomain), Port: f.Port, Method: f.Method, Path: f.Path,
		}
		if _, ok := rows[key]; !ok {
			rows[key] = len(out.Calls)
			out.Calls = append(out.Calls, key)
		}
		row := &out.Calls[rows[key]]
		if row.Calls += f.Calls(); f.Last.After(row.Last) {
			row.Last = f.Last
		}
	}
	slices.SortFunc(out.Calls, func(a, b client.ObservedCall) int {
		return cmp.Or(cmp.Compare(b.Would, a.Would), cmp.Compare(a.Destination, b.Destination), cmp.Compare(a.Source, b.Source),
			cmp.Compare(a.Path, b.Path), cmp.Compare(a.Method, b.Method), cmp.Compare(a.Port, b.Port), cmp.Compare(a.Reason, b.Reason))
	})
	return out
}
