package adopt

import (
	"context"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// planNewcomers covers the callers and instances that have appeared since a service reached its stage.
func (r *runner) planNewcomers(ctx context.Context, s *step) error {
	if s.From != s.To {
		return nil
	}

	for _, workload := range r.mesh.workloadsOf(s.Service) {
		if s.closesOnAccept(r.mesh, workload) {
			if err := r.planNewInstance(ctx, s, workload); err != nil {
				return err
			}
		}
	}

	return r.nameBlockedCallers(ctx, s)
}

// nameBlockedCallers says how to admit the callers that lack an intention. It proposes none, so that trying grants nothing.
func (r *runner) nameBlockedCallers(ctx context.Context, s *step) error {
	for _, call := range s.calls {
		caller := call.Source.Service
		if call.before.Works() || call.after.Works() || caller.IsZero() || !r.mesh.named(call.Source) {
			continue
		}

		verdict, err := r.verdict(ctx, caller, s.Service, call.Port)
		if err != nil {
			return err
		}

		if verdict == directcall.NoIntention && !s.allows(caller) {
			s.noticef("%s can't connect to %s, and has no intention. If these calls are expected, allow them: %s",
				directcall.Caller(call.DirectCall), s.Service.Short(),
				shell.Command("meshctl intention allow %s %s", r.argument(caller), r.argument(s.Service)))
		}
	}

	return nil
}

// closesOnAccept reports whether a workload is a proposed instance whose ports will close when root accepts it.
func (s *step) closesOnAccept(m *mesh, workload client.DiscoveredWorkload) bool {
	return s.From == catalog.StageClosed && s.To == s.From && workload.Proposed && m.named(workload.DirectEndpoint)
}

// planNewInstance adds a proposed instance's addresses, so that its callers are redirected before its ports close. They have
// no effect until root accepts it. If a caller would break, it adds none, and accept then refuses to proceed.
func (r *runner) planNewInstance(ctx context.Context, s *step, proposal client.DiscoveredWorkload) error {
	instance := asAccepted(proposal)

	trial := *s
	trial.Addresses, trial.Warnings = slices.Clone(s.Addresses), nil

	for _, port := range instance.Ports {
		for _, address := range port.Addresses {
			// A listed address moves only to an instance that root has accepted.
			if _, listed := directcall.FindAddress(s.after, address); !listed {
				trial.proposeAddress(r.mesh, instance, port, address)
			}
		}
	}

	for _, warning := range trial.Warnings {
		s.noticef("%s", warning)
	}

	if len(trial.Addresses) == len(s.Addresses) {
		return nil
	}

	broken, err := r.brokenByAccept(ctx, trial.after, instance)
	if err != nil {
		return err
	}

	for _, caller := range broken {
		s.noticef("Accepting the instance on %s would break %s", instance.Node, caller)
	}

	if len(broken) > 0 && !r.force {
		s.noticef("Skipped the addresses of the instance on %s until that is resolved", instance.Node)
		return nil
	}

	s.Addresses, s.after = trial.Addresses, trial.after

	return nil
}

// asAccepted returns a proposed workload as its host will report it once root has accepted it.
func asAccepted(workload client.DiscoveredWorkload) client.DiscoveredWorkload {
	workload.Proposed, workload.Adoptable, workload.Instance = false, true, workload.Service.Name
	workload.Ports = filter(workload.Ports, func(port client.DiscoveredPort) bool { return !port.UDP })

	proposal := observation.Proposal{Name: workload.Service.Name}
	for _, port := range workload.Ports {
		proposal.Ports = append(proposal.Ports, port.Port)
	}

	for i, port := range proposal.Definition().WithDefaults().Ports {
		workload.Ports[i].Name = port.Name
	}

	return workload
}

// brokenByAccept describes the callers of a new instance that would fail under an adoption. It assumes that root also accepts
// the callers that are named but still proposed, because new hosts often call each other.
func (r *runner) brokenByAccept(ctx context.Context, adoption catalog.Adoption, instance client.DiscoveredWorkload) ([]string, error) {
	var broken []string

	workloads := []client.DiscoveredWorkload{instance}

	for _, call := range r.mesh.Calls {
		if call.Destination.Service != instance.Service || call.Destination.Node != instance.Node || call.ReplacedBy != "" {
			continue
		}

		call.Destination.Proposed = false
		call.Source.Captured = call.Source.Captured || call.Source.Proposed && r.mesh.named(call.Source)
		_, port := directcall.DestinationOf(call, workloads)

		verdict, err := r.verdict(ctx, call.Source.Service, instance.Service, port.Name)
		if err != nil {
			return nil, err
		}

		path := directcall.PathOf(call, workloads, directcall.Settings{Adoption: adoption, Node: r.mesh.nodes[instance.Node].value, Verdict: verdict})
		if !path.Works() {
			broken = append(broken, fmt.Sprintf("%s → %s: %s", directcall.Caller(call), call.To, path.Reason()))
		}
	}

	return broken, nil
}

func (s *step) noticef(format string, args ...any) {
	s.Notices = sortedSet(append(s.Notices, fmt.Sprintf(format, args...)))
}
