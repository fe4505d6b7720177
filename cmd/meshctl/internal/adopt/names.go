package adopt

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// proposedName is a name that a host proposes for a workload, and may not run yet.
type proposedName struct {
	client.DiscoveredWorkload
	// Conflict explains why adopt doesn't grant the name.
	Conflict string `json:"conflict,omitempty"`
	Allowed  bool   `json:"allowed"`
}

// allowNames lets nodes run the services that they propose, once the operator approves.
func (r *runner) allowNames(ctx context.Context) error {
	names, err := r.proposedNames(ctx)
	if err != nil || len(names) == 0 {
		return err
	}

	r.report.Names = names
	r.showNames(names)

	grants := map[string][]string{}
	for _, name := range names {
		if name.Conflict == "" {
			grants[name.Node] = append(grants[name.Node], name.Service.Short())
		}
	}
	if len(grants) == 0 {
		return nil
	}

	var writes []write
	for _, name := range slices.Sorted(maps.Keys(grants)) {
		node := r.mesh.nodes[name]
		node.value.Services = slices.Concat(node.value.Services, sortedSet(grants[name]))

		spec, err := node.updated(node.value)
		if err != nil {
			return err
		}

		writes = append(writes, write{ref: node.Ref, spec: spec, revision: node.Revision})
		r.mesh.nodes[name] = node
	}

	if _, err := r.validate(ctx, writes); err != nil || r.app.DryRun {
		return err
	}
	if err := r.approve(ctx, "Allow these names on their nodes?"); err != nil {
		return err
	}

	for _, w := range writes {
		if _, err := r.commit(ctx, w); err != nil {
			return err
		}

		for i, name := range names {
			if name.Conflict == "" && name.Node == w.ref.Parts[0] {
				names[i].Allowed = true
			}
		}
	}

	r.out.good("Names allowed on %s", summarize(slices.Collect(maps.Keys(grants))))

	return r.reload(ctx)
}

// proposedNames returns the pending names of the selected services and their callers.
func (r *runner) proposedNames(ctx context.Context) ([]proposedName, error) {
	pending := filter(r.proposals(), func(w client.DiscoveredWorkload) bool { return !r.mesh.named(w.DirectEndpoint) })
	if len(pending) == 0 {
		return nil, nil
	}

	existing, _, err := list[intentions.Intention](ctx, r.api, client.KindIntention)
	if err != nil && client.CodeOf(err) != client.CodePermission {
		return nil, err
	}

	var names []proposedName
	for _, workload := range pending {
		conflict, err := r.nameConflict(ctx, workload, existing)
		if err != nil {
			return nil, err
		}

		names = append(names, proposedName{DiscoveredWorkload: workload, Conflict: conflict})
	}

	slices.SortStableFunc(names, func(a, b proposedName) int { return a.Service.Compare(b.Service) })

	return names, nil
}

// proposals returns the selected workloads, and callers of selected services, that root has yet to accept.
func (r *runner) proposals() []client.DiscoveredWorkload {
	return filter(r.mesh.Workloads, func(w client.DiscoveredWorkload) bool {
		// A node's record holds patterns, so a name such as "*" must never get there.
		if _, err := catalog.ParseName(w.Service.String()); err != nil || !w.Proposed {
			return false
		}

		return r.selects(w.Service) || slices.ContainsFunc(r.mesh.Calls, func(call client.DirectCall) bool {
			return call.Source.Service == w.Service && call.Source.Node == w.Node && r.selects(call.Destination.Service)
		})
	})
}

// nameConflict explains why a name is taken, or returns "". A host chooses its own proposals, and a name that is in use would
// give it that service's certificates, traffic and permissions.
func (r *runner) nameConflict(ctx context.Context, w client.DiscoveredWorkload, existing []stored[intentions.Intention]) (string, error) {
	if _, ok := r.mesh.nodes[w.Node]; !ok {
		return "you cannot read its node", nil
	}

	owners := r.mesh.nodesOf(w.Service)
	for name, node := range r.mesh.nodes {
		if listsByName(node.value, w.Service) {
			owners = append(owners, name)
		}
	}
	if len(owners) > 0 {
		return "the name belongs to a service on " + summarize(owners), nil
	}

	for _, kind := range []client.Kind{client.KindService, client.KindGateway} {
		_, err := r.api.Get(ctx, refOf(kind, w.Service))
		if err == nil {
			return fmt.Sprintf("a %s with that name already exists", kind), nil
		}
		if kind == client.KindService && client.CodeOf(err) != client.CodeNotFound {
			return "", err
		}
	}

	for _, intention := range existing {
		if intention.value.Action == intentions.Deny {
			continue
		}

		for _, side := range []string{intention.value.Source, intention.value.Destination} {
			service, err := catalog.ParseName(side)
			if err == nil && service == w.Service {
				return "it would inherit the intention " + intention.Name, nil
			}
		}
	}

	return "", nil
}

// listsByName reports whether a node may run a service other than through a wildcard.
func listsByName(node catalog.Node, service catalog.Name) bool {
	return slices.Contains(node.Services, service.Short()) || slices.Contains(node.Services, service.String())
}

func (r *runner) showNames(names []proposedName) {
	r.out.heading("Proposed names (%s)", observedFor(shortestObservation(r.mesh.Hosts)))

	width := 0
	nodes := map[catalog.Name][]string{}
	for _, name := range names {
		width = max(width, len(name.Service.Short()))
		nodes[name.Service] = sortedSet(append(nodes[name.Service], name.Node))
	}

	for _, name := range names {
		service, process := name.Service.Short(), directcall.Process(name.DirectEndpoint)
		if name.Conflict != "" {
			r.out.warn("Skipped %s (%s): %s", service, process, name.Conflict)
			r.out.line("   If it is the same service, run: %s", shell.Command("meshctl nodes allow %s %s", name.Node, r.argument(name.Service)))
			r.out.line("   Then repeat this command.")

			continue
		}

		details := "client only"
		if len(name.Ports) > 0 {
			details = "port " + strings.Join(portNumbers(name.Ports), ", ")
		}
		if len(nodes[name.Service]) > 1 {
			details += "; one identity shared by " + summarize(nodes[name.Service])
		}

		r.out.line(" + %s  %s, %s", service+strings.Repeat(" ", width-len(service)), process, details)
	}
}
