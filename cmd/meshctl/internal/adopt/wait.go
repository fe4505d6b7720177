package adopt

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

const pollInterval = time.Second

// pause waits until the next poll or the deadline, whichever is first.
func pause(ctx context.Context, deadline time.Time) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(min(pollInterval, time.Until(deadline))):
		return nil
	}
}

// prepare waits until a step can be taken. A prompt or a wait can take minutes, so it also checks that the preview still holds.
func (r *runner) prepare(ctx context.Context, s *step) error {
	// Loosening must not wait for a broken host, except that ports have to reopen before callers go direct.
	if s.From == "" || !s.tightens() && s.To != catalog.StageSeen {
		return nil
	}

	if _, err := r.awaitStage(ctx, s.Service, s.From, r.mesh.position); err != nil {
		return err
	}

	defer r.app.Progress("Waiting for direct connections to %s to end", s.Service.Short())()

	deadline := time.Now().Add(r.timeout)

	for first := true; ; first = false {
		if err := r.recheck(ctx, s); err != nil {
			return err
		}

		open := s.openConnections(r.mesh)
		if len(open) == 0 {
			return nil
		}

		if first {
			r.out.openConnections(open)
			r.out.line("   Waiting up to %s for them to end. New connections already use the mesh.", catalog.Duration(r.timeout))
		}

		if !time.Now().Before(deadline) {
			return r.giveUpWaiting(s, open)
		}
		if err := pause(ctx, deadline); err != nil {
			return err
		}
	}
}

func (r *runner) giveUpWaiting(s *step, open []plannedCall) error {
	var processes []string
	for _, call := range open {
		processes = append(processes, directcall.Process(call.Source))
	}

	if r.force {
		r.out.warn("Cutting the direct connections of %s", summarize(processes))
		return nil
	}

	s.Outcome = outcomeRefused

	return cli.Fail(cli.ExitDenied, "%s stays at %s: direct connections are still open after %s\n  → reload or restart %s, then retry: %s",
		s.Service.Short(), s.From, r.timeout, summarize(processes), r.sameCommand(nil))
}

// recheck plans a step again, and fails if the operator's approval no longer covers it.
func (r *runner) recheck(ctx context.Context, s *step) error {
	if err := r.reload(ctx); err != nil {
		return err
	}
	if r.mesh.adoptions[s.Service].Revision != s.before.Revision {
		return changedByOthers(s.Service)
	}

	fresh, err := r.plan(ctx, s.Service, s.To)
	if err != nil {
		return err
	}

	// An intention that is no longer proposed could override a new deny.
	for _, approved := range s.Intentions {
		if !slices.ContainsFunc(fresh.Intentions, func(i intentions.Intention) bool { return i.Source == approved.Source }) {
			return changedByOthers(s.Service)
		}
	}

	// A new caller stays direct at routed, but later stages would deny it.
	if len(fresh.Intentions) > len(s.Intentions) && s.To != catalog.StageRouted {
		return changedByOthers(s.Service)
	}

	for _, call := range fresh.Replaced {
		if !slices.ContainsFunc(s.Replaced, func(approved client.DirectCall) bool { return sameCall(approved, call) }) {
			return changedByOthers(s.Service)
		}
	}

	s.calls, s.Breaks, s.Unknown = fresh.calls, fresh.Breaks, fresh.Unknown
	if !r.force {
		r.out.blockers(s)
	}

	return r.refuseIfUnsafe(s)
}

// openConnections returns the callers that closing has to wait for: they would reconnect through the mesh, but haven't yet.
func (s *step) openConnections(m *mesh) []plannedCall {
	return filter(s.calls, func(call plannedCall) bool {
		return call.after.Works() && s.cutsOpenConnections(m, call.DirectCall) && !s.closingCaptures(m, call.DirectCall)
	})
}

// awaitStage waits until a position is in effect for a service and its callers. With --force, a timeout is only a warning.
func (r *runner) awaitStage(ctx context.Context, service catalog.Name, stage catalog.Stage, position catalog.Position) (bool, error) {
	defer r.app.Progress("Waiting for the hosts of %s and its callers", service.Short())()

	limit := cli.DefaultWait
	if r.unconfirmed == service {
		limit = 3 * pollInterval // don't wait in full for the same hosts again
	}

	deadline := time.Now().Add(limit)

	for {
		pending, err := r.pendingHosts(ctx, service, stage, position)
		if err != nil && !transient(err) {
			return false, err
		}
		if err != nil {
			pending = []string{err.Error()}
		}

		switch {
		case len(pending) == 0:
			return true, nil
		case time.Now().Before(deadline):
		case r.force:
			r.unconfirmed = service
			r.out.warn("%s is %s, but not on every host: %s", service.Short(), stageName(stage), summarize(pending))

			return false, nil
		default:
			return false, cli.Fail(cli.ExitUnknown, "%s is %s, but not on every host: %s\n  → repair those hosts, or continue without them: %s --force",
				service.Short(), stageName(stage), summarize(pending), r.sameCommand(nil))
		}

		if err := pause(ctx, deadline); err != nil {
			return false, err
		}
	}
}

// transient reports whether an error may end on its own, as during a leader election.
func transient(err error) bool { return cli.Unavailable(err) }

// pendingHosts describes the hosts that haven't applied a position yet.
func (r *runner) pendingHosts(ctx context.Context, service catalog.Name, stage catalog.Stage, position catalog.Position) ([]string, error) {
	if len(r.mesh.instances[service]) == 0 && r.mesh.unaccepted(service) {
		return nil, nil
	}

	services := []catalog.Name{service}
	for _, call := range r.mesh.callsTo(service) {
		if call.Source.Captured && !call.Source.Service.IsZero() && !slices.Contains(services, call.Source.Service) {
			services = append(services, call.Source.Service)
		}
	}

	progress, err := r.api.WaitRollout(ctx, position, services, 2*pollInterval)
	if err == nil && progress.Done {
		progress, err = r.api.WaitCallers(ctx, position, services[:1], 2*pollInterval)
	}
	if err != nil {
		return nil, err
	}
	if !progress.Done {
		return describePending(progress), nil
	}

	discovery, err := discover(ctx, r.api, service.String())

	var pending []string
	for _, workload := range discovery.Workloads {
		// A host with capture off has no stage in effect, which matters only on the way forward.
		behind := !workload.Stage.AtLeast(stage) && !r.back && stage != catalog.StageSeen
		ahead := !stage.AtLeast(workload.Stage)

		if workload.Service == service && workload.Adoptable && len(workload.Ports) > 0 && (behind || ahead) {
			pending = append(pending, fmt.Sprintf("the instance on %s is %s", workload.Node, stageName(workload.Stage)))
		}
	}

	// A silent host reports no stage, which doesn't mean that it has applied this one.
	for _, host := range filter(discovery.Hosts, isSilent) {
		hasInstance := slices.ContainsFunc(r.mesh.workloadsOf(service), func(workload client.DiscoveredWorkload) bool {
			return workload.Node == host.Node && workload.Adoptable
		})
		if hasInstance {
			pending = append(pending, directcall.Gap(host))
		}
	}

	return pending, err
}

func describePending(progress client.Propagation) []string {
	pending := slices.Concat(progress.Refused, progress.Mismatched)

	for _, service := range progress.Services {
		if service.Applied < service.Total {
			pending = append(pending, fmt.Sprintf("%d of %d hosts of %s applied it", service.Applied, service.Total, service.Service))
		}
	}
	for _, server := range progress.Unasked {
		pending = append(pending, "server "+server+" is not responding")
	}

	if len(pending) == 0 {
		return []string{"some hosts have not confirmed it"}
	}

	return pending
}
