package impact

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/grant"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// A prediction collects the callers that one change affects. A caller in the mesh is live if it called within flow.CountsKept.
type prediction struct {
	api         *client.Client
	rules       []catalog.PolicyRule
	trustDomain string

	stored config
	// changes are the writes that differ from the stored configuration.
	changes       []Write
	before, after *evaluator
	// warnings are keyed by caller and destination, so that each pair is named once.
	warnings map[string]string
}

func (p *prediction) run(ctx context.Context, prune string, writes []Write) error {
	if !p.may(catalog.VerbRead, client.KindService) || !p.may(catalog.VerbRead, client.KindIntention) {
		return nil
	}

	writes, err := withPruned(ctx, p.api, prune, writes)
	if err != nil {
		return err
	}

	for _, write := range writes {
		kind := write.Ref.Kind
		if kind != client.KindIntention && !write.mayRestrict() {
			continue
		}

		if err := p.load(ctx, kind); err != nil {
			return err
		}
		if write.differs(p.stored[kind][write.Ref.Path()]) {
			p.changes = append(p.changes, write)
		}
	}

	return errors.Join(p.checkAccess(ctx, writes), p.checkNodes(ctx, writes))
}

// checkAccess names the calls that the writes would deny or refuse.
func (p *prediction) checkAccess(ctx context.Context, writes []Write) error {
	if !slices.ContainsFunc(p.changes, Write.mayRestrict) {
		return nil
	}
	if err := p.load(ctx, client.KindAdoption); err != nil {
		return err
	}

	if len(p.stored[client.KindAdoption]) == 0 && !p.touches(client.KindAdoption, client.KindNode, client.KindNamespace, client.KindLabel) {
		return p.checkIntentions(ctx)
	}

	err := p.load(ctx, client.KindIntention, client.KindLabel, client.KindNamespace, client.KindNode, client.KindService)
	if err != nil {
		return err
	}

	p.before = newEvaluator(p.stored, p.trustDomain)
	p.after = newEvaluator(p.stored.with(writes), p.trustDomain)

	return errors.Join(p.checkIntentions(ctx), p.checkLabelsAndObserveMode(ctx), p.checkDirectCalls(ctx))
}

// may reports whether the token has a permission on any resource of a kind. Trying anyway would fill the audit log with denials.
func (p *prediction) may(verb string, kind client.Kind) bool {
	if kind == client.KindAdoption {
		kind = client.KindService
	}

	return grant.Any(p.rules, string(kind), func(g grant.Grant) bool { return g.HasVerb(verb) })
}

// load reads the kinds that are still missing. A kind is empty if the token can't read it.
func (p *prediction) load(ctx context.Context, kinds ...client.Kind) error {
	for _, kind := range kinds {
		if p.stored[kind] != nil {
			continue
		}

		p.stored[kind] = map[string]json.RawMessage{}
		if !p.may(catalog.VerbRead, kind) {
			continue
		}

		list, err := p.api.List(ctx, kind, client.Selection{})
		if err != nil {
			return err
		}

		for _, item := range list.Items {
			p.stored[kind][item.Ref.Path()] = item.Spec
		}
	}

	return nil
}

func (p *prediction) touches(kinds ...client.Kind) bool {
	return slices.ContainsFunc(p.changes, func(w Write) bool { return slices.Contains(kinds, w.Ref.Kind) })
}

// checkIntentions has the servers evaluate the changed intentions against the recorded requests.
func (p *prediction) checkIntentions(ctx context.Context) error {
	if !p.touches(client.KindIntention) || !p.may(catalog.VerbTap, client.KindService) {
		return nil
	}

	request := client.PlanRequest{Since: time.Now().Add(-flow.CountsKept)}

	for _, write := range p.changes {
		switch {
		case write.Ref.Kind != client.KindIntention:
		case write.Spec == nil:
			old := decode[intentions.Intention](p.stored[client.KindIntention][write.Ref.Path()])
			request.Delete = append(request.Delete, client.IntentionName{Source: old.Source, Destination: old.Destination})
		default:
			request.Intentions = append(request.Intentions, decode[intentions.Intention](write.Spec))
		}
	}

	impact, err := p.api.Plan(ctx, request)
	if err != nil {
		return err
	}

	for _, call := range impact.Unsure {
		p.addMeshCall("may cut", call.Call, call.Last)
	}
	for _, call := range impact.Breaks {
		p.addMeshCall("cuts", call.Call, call.Last)
	}

	return nil
}

func (p *prediction) checkLabelsAndObserveMode(ctx context.Context) error {
	if !p.touches(client.KindNamespace, client.KindLabel) || !p.may(catalog.VerbTap, client.KindService) {
		return nil
	}

	report, err := p.api.Flows(ctx, flow.Window{By: flow.ByCall, Since: time.Now().Add(-flow.CountsKept)})
	if err != nil {
		return err
	}

	for _, f := range report.Flows {
		destination := flow.Service(f.Destination)
		if f.Decision != flow.Passed || destination.IsZero() || f.Destination.TrustDomain != p.trustDomain {
			continue
		}

		before, after := p.before.verdict(f.Source, destination, f.Port), p.after.verdict(f.Source, destination, f.Port)

		switch {
		case before == after || before == NoIntention || before == Denied:
		case after == PerRequest:
			p.addMeshCall("may cut", f.Call, f.Last)
		default:
			p.addMeshCall("cuts", f.Call, f.Last)
		}
	}

	return nil
}

func (p *prediction) addMeshCall(verb string, call flow.Call, last time.Time) {
	destination := flow.Service(call.Destination)

	// The same change may allow the call again, through a label or observe mode.
	if p.touches(client.KindNamespace, client.KindLabel) {
		verdict := p.after.verdict(call.Source, destination, call.Port)
		if verdict == Allowed || verdict == Observed {
			return
		}
	}

	what := "connection"
	if call.Method != "" {
		what = call.Method + " " + call.Path
	}

	pair := flow.Short(call.Source, p.trustDomain) + " → " + destination.Short()
	p.warnings[pair] = fmt.Sprintf("this change %s %s (last %s %s ago)", verb, pair, what, cli.Since(last))
}

func (p *prediction) checkDirectCalls(ctx context.Context) error {
	if len(p.stored[client.KindAdoption]) == 0 && !p.touches(client.KindAdoption, client.KindNode) {
		return nil
	}

	discovery, err := p.api.Discovery(ctx, "")
	if err != nil {
		return err
	}

	for _, call := range discovery.Calls {
		if !call.Destination.Service.IsZero() {
			p.checkDirectCall(call, discovery.Workloads)
		}
	}

	redirected := p.redirectedNodes()
	for _, host := range discovery.Hosts {
		if host.Unknown != "" && slices.Contains(redirected, host.Node) {
			p.warnings[host.Node] = "cannot tell which direct callers this change cuts: " + Gap(host)
		}
	}

	// Only a caller's own host knows whether it is captured.
	for _, call := range discovery.Calls {
		unobserved := slices.ContainsFunc(discovery.Hosts, func(h client.DiscoveryHost) bool { return h.Node == call.Source.Node && h.Unknown != "" })
		if !unobserved || call.Source.Node == "" || !call.Source.Service.IsZero() || call.Destination.Service.IsZero() {
			continue
		}

		call.Source.Captured = true

		pair := directPair(call)
		if p.warnings[pair] == "" && p.before.path(call, discovery.Workloads).Works() && !p.after.path(call, discovery.Workloads).Works() {
			p.warnings[pair] = fmt.Sprintf("this change cuts %s if that caller is captured and has no intention", pair)
		}
	}

	return nil
}

func directPair(call client.DirectCall) string {
	return fmt.Sprintf("%s → %s at %s", Caller(call), call.Destination.Service.Short(), call.To)
}

func (p *prediction) checkDirectCall(call client.DirectCall, workloads []client.DiscoveredWorkload) {
	before, after := p.before.path(call, workloads), p.after.path(call, workloads)

	pair := directPair(call)
	meshPair := call.Source.Service.Short() + " → " + call.Destination.Service.Short()
	namedAlready := p.warnings[meshPair] != ""

	switch {
	case !before.Works():
	case before != Direct && after == Direct && namedAlready:
		p.warnings[meshPair] = fmt.Sprintf("this change closes the open connections of %s; its new connections bypass the mesh", meshPair)
	case before != Direct && namedAlready:
	case !after.Works():
		p.warnings[pair] = fmt.Sprintf("this change cuts %s (%s): %s", pair, Activity(call), after.Reason())
	case before == Direct && after == Filtered:
		p.warnings[pair] = fmt.Sprintf("this change may cut %s (%s): %s", pair, Activity(call), after.Reason())
	case after == Meshed && call.To.Addr().IsLoopback(): // its direct connections survive closing
	case call.Open > 0 && !Exempt(call) && p.after.closes(call, workloads) && !p.before.closes(call, workloads):
		p.warnings[pair] = fmt.Sprintf("this change cuts the direct connections of %s (%s)", pair, Activity(call))
	}
}

// redirectedNodes returns the nodes whose direct callers the change may start to deny or refuse.
func (p *prediction) redirectedNodes() (nodes []string) {
	for _, write := range p.changes {
		stored := p.stored[write.Ref.Kind][write.Ref.Path()]

		if write.Ref.Kind == client.KindNode {
			old, next := decode[catalog.Node](stored), decode[catalog.Node](write.Spec)
			if slices.ContainsFunc(next.Addresses, func(address string) bool { return !slices.Contains(old.Addresses, address) }) {
				nodes = append(nodes, next.Name)
			}
		}

		if write.Ref.Kind == client.KindAdoption {
			old, next := decode[catalog.Adoption](stored), decode[catalog.Adoption](write.Spec)
			if !next.Stage.AtLeast(catalog.StageEnforced) || !next.Stage.AtLeast(old.Stage) {
				continue
			}

			for _, address := range next.Addresses {
				nodes = append(nodes, address.Node)
			}
		}
	}

	return nodes
}
