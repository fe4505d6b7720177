//go:build linux

package setup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/shell"
)

const (
	// postponeInterval is well below the five seconds for which each request keeps a port open.
	postponeInterval = time.Second
	// quietPeriod is how long a port must go without a new direct connection before its callers count as redirected.
	quietPeriod = 3 * time.Second
)

// stageReview is the effect that existing stages and intentions have on the services that root is about to accept.
type stageReview struct {
	risks []string
	// warnings are about calls that will be denied, but have never worked anyway.
	warnings []string
	// closing are the ports that close because their services are already at the closed stage.
	closing []uint16
}

// reviewStages asks the agent about the added definitions and about the calls that will be redirected.
func (a acceptance) reviewStages(ctx context.Context, added []catalog.Definition, plan capture.Plan) stageReview {
	working := a.redirectedCalls(added, plan)

	query := localapi.AdoptionQuery{Calls: slices.Collect(maps.Keys(working))}
	for _, d := range added {
		query.Services = append(query.Services, d.Ref())
	}

	var review stageReview
	var preview localapi.AdoptionPreview

	// An agent that hasn't restarted since an upgrade can't respond. That matters only once the mesh enforces an address.
	err := a.machine.sendToAgent(ctx, a.host.config, http.MethodPost, capturePath+"/adoptions", query, &preview)
	if err != nil && len(plan.Addresses) > 0 {
		review.risks = append(review.risks, "the existing stages and intentions could not be checked: "+err.Error())
	}

	for _, call := range query.Calls {
		risk := callRisk(call, preview.Calls)

		switch {
		case risk == "":
		case working[call]:
			review.risks = append(review.risks, risk)
		default:
			review.warnings = append(review.warnings, risk)
		}
	}

	slices.Sort(review.warnings)

	for _, adoption := range preview.Adoptions {
		at := slices.IndexFunc(added, func(d catalog.Definition) bool { return d.Ref() == adoption.Ref() })
		if at >= 0 && adoption.Stage == catalog.StageClosed {
			review.addClosedService(added[at], adoption, a.host.report)
		}
	}

	return review
}

// redirectedCalls returns the observed calls that will go through the mesh as soon as the plan is applied, and whether each
// may have worked so far.
func (a acceptance) redirectedCalls(added []catalog.Definition, plan capture.Plan) map[localapi.Call]bool {
	calls := map[localapi.Call]bool{}

	for _, outbound := range a.host.report.Outbound {
		call := localapi.Call{Caller: outbound.Service, To: outbound.Destination}

		at := slices.IndexFunc(added, func(d catalog.Definition) bool { return d.Workload == outbound.Workload() })
		if at >= 0 {
			call.Caller = added[at].Ref()
		}

		newlyCaptured := at >= 0 || !call.Caller.IsZero() && !a.captureIsOn()
		if newlyCaptured && plan.Redirects(call.Caller, call.To) {
			// A service that only probes a port still depends on it.
			calls[call] = calls[call] || outbound.Outcome.MayWork() || outbound.Outcome == observation.Probed
		}
	}

	return calls
}

// callRisk returns why a redirected call could fail, or "" if an intention is known to allow it.
func callRisk(call localapi.Call, known []localapi.CallAccess) string {
	risk := fmt.Sprintf("calls from %s to %s would go through the mesh at once, and need an intention", call.Caller.Short(), call.To)

	at := slices.IndexFunc(known, func(access localapi.CallAccess) bool { return access.Call == call })

	switch {
	case at < 0:
		return risk
	case known[at].Allowed:
		return ""
	default:
		return risk + "; if they are expected, run this on a server: " +
			shell.Command("sudo meshctl intention allow %s %s", call.Caller.Short(), known[at].Destination.Short())
	}
}

// addClosedService records a new instance's ports, and the called addresses that no caller would redirect.
func (r *stageReview) addClosedService(d catalog.Definition, adoption catalog.Adoption, report observation.Report) {
	var ports []uint16
	for _, port := range d.WithDefaults().Ports {
		if !slices.Contains(adoption.OpenPorts, port.Name) {
			ports = append(ports, port.Port)
		}
	}

	r.closing = append(r.closing, ports...)

	for _, call := range callsToPorts(report, ports) {
		adopted := slices.ContainsFunc(adoption.Addresses, func(entry catalog.AdoptedAddress) bool {
			address, err := netip.ParseAddrPort(entry.Address)
			return err == nil && address == call.Destination
		})

		if !adopted {
			r.risks = append(r.risks, fmt.Sprintf("%s is closed, so %s would refuse its callers; to route them through the mesh, first run this on a server: %s",
				d.Ref().Short(), call.Destination, shell.Command("sudo meshctl adopt %s --to closed", d.Ref().Short())))
		}
	}
}

// callsToPorts returns the working direct calls that other hosts make to the ports.
func callsToPorts(report observation.Report, ports []uint16) []observation.Inbound {
	return slices.DeleteFunc(slices.Clone(report.Inbound), func(call observation.Inbound) bool {
		return !call.Outcome.MayWork() || !slices.Contains(ports, call.Destination.Port())
	})
}

// closeWhenIdle runs register, and keeps the ports open until their callers have moved to the mesh or the timeout has passed.
// The agent closes them a few seconds after the last request to postpone that, even if this process is killed.
func (a acceptance) closeWhenIdle(ctx context.Context, ports []uint16, r *Result, register func() error) error {
	m, config := a.machine, a.host.config
	postponing, stop := context.WithCancel(ctx)

	var group sync.WaitGroup
	defer group.Wait()
	defer stop()

	group.Go(func() {
		for again := true; again; again = retry.Sleep(postponing, postponeInterval) {
			_ = m.callAgent(postponing, config, http.MethodPost, capturePath+"/postpone", &struct{}{}) // the next one may succeed
		}
	})

	if err := register(); err != nil {
		return err
	}

	err := m.await(ctx, "direct connections to end", func(ctx context.Context) error { return m.checkIdle(ctx, config, ports) })
	if err != nil {
		r.notef("Warning: closing the ports resets their direct connections: %v", err)
	}

	return ctx.Err()
}

// checkIdle returns an error that names the hosts that still connect directly to the ports.
func (m Machine) checkIdle(ctx context.Context, config agent.Config, ports []uint16) error {
	report, err := m.discoveryReport(ctx, config)
	if err != nil {
		return err
	}

	var active []string
	for _, call := range callsToPorts(report, ports) {
		if call.Open > 0 || call.Idle < quietPeriod {
			active = append(active, fmt.Sprintf("%s → %s (%d open)", sourceText(call), call.Destination, call.Open))
		}
	}

	if len(active) > 0 {
		return errors.New(strings.Join(active, ", ") + "; if that is a pool, reload the caller")
	}

	return nil
}
