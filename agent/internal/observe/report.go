package observe

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/retry"
)

const maxListeners = 1024

// Report returns the observations, without proposals and instances. It waits briefly for the kernel's log, so that it includes
// every connection that was made before the call.
func (o *Observer) Report(ctx context.Context) observation.Report {
	if o.cfg.Disabled {
		if o.cfg.Discover {
			return observation.Report{Error: "observing connections requires Linux"}
		}

		return observation.Report{}
	}

	o.awaitLog(ctx)

	o.mu.Lock()
	defer o.mu.Unlock()

	if o.running {
		o.reconcile(context.WithoutCancel(ctx), true) // a canceled query must not abort a change to the rules
	}

	report := observation.Report{Addresses: hostAddresses()}
	if o.cfg.Discover && o.err != nil {
		report.Error = o.err.Error()
	}

	if o.probe == nil {
		return report
	}

	report.Discovering = o.cfg.Discover
	report.Observed = time.Since(o.since)
	report.Overflowed = time.Since(o.overflowed) < observation.OverflowPeriod

	owners := newOwners(o.host)
	o.recorder.addCalls(&report, owners)

	if o.cfg.Discover {
		o.host.addListeners(&report, owners)
	}

	o.recorder.history.addSummaries(&report)

	return report
}

// awaitLog waits until the packets that the kernel has logged so far can be counted.
func (o *Observer) awaitLog(ctx context.Context) {
	o.mu.Lock()
	probe := o.probe
	o.mu.Unlock()

	if probe != nil && retry.Sleep(ctx, batchDelay*3/2) { // kernel timers are coarse
		probe.readLog()
		retry.Sleep(ctx, settleDelay)
	}
}

func (r *recorder) addCalls(report *observation.Report, owners owners) {
	now := time.Now()

	for call, counts := range r.history.calls {
		usage := observation.Usage{Connections: counts.Connections, Open: counts.open, Idle: max(now.Sub(counts.Last), 0)}
		if !call.Captured {
			usage.Outcome = counts.outcome()
		}

		if call.Inbound {
			report.Inbound = append(report.Inbound, observation.Inbound{
				Usage: usage, Source: call.Source, Destination: call.Destination, Refused: counts.Refused,
			})
		} else {
			report.Outbound = append(report.Outbound, observation.Outbound{
				Usage: usage, Owner: owners.of(call.Caller), Destination: call.Destination, Captured: call.Captured,
				Lost: r.firstHops.report(counts.lost, now),
			})
		}
	}

	slices.SortFunc(report.Inbound, func(a, b observation.Inbound) int {
		return cmp.Or(a.Destination.Compare(b.Destination), a.Source.Compare(b.Source))
	})
	slices.SortFunc(report.Outbound, func(a, b observation.Outbound) int {
		return cmp.Or(a.Destination.Compare(b.Destination), compareOwners(a.Owner, b.Owner), cmp.Compare(b.Idle, a.Idle))
	})
}

func (f *firstHops) report(lost losses, now time.Time) observation.Lost {
	if lost.connections == 0 {
		return observation.Lost{}
	}

	return observation.Lost{Connections: lost.connections, Idle: now.Sub(lost.last), Blocked: f.isBlocked(lost.hop)}
}

// addSummaries must run after everything else that can set Overflowed.
func (h *history) addSummaries(report *observation.Report) {
	for key, last := range h.summaries {
		summary := observation.Summary{Scope: key.scope, Port: key.port, Idle: max(time.Since(last), 0)}
		report.Summaries = append(report.Summaries, summary)

		if summary.Idle < observation.OverflowPeriod && !report.Overflowed {
			report.Overflowed, report.OnlySummarized = true, true
		}
	}

	slices.SortFunc(report.Summaries, func(a, b observation.Summary) int {
		return cmp.Or(cmp.Compare(a.Scope, b.Scope), cmp.Compare(a.Port, b.Port))
	})
}

func compareOwners(a, b observation.Owner) int {
	return cmp.Or(cmp.Compare(a.Container, b.Container), cmp.Compare(a.Unit, b.Unit), cmp.Compare(a.User, b.User))
}

func (h *host) addListeners(report *observation.Report, owners owners) {
	var tcp []listener
	for _, listeners := range h.listeners {
		tcp = append(tcp, listeners...)
	}

	udp, _ := listeningUDP() // the udp_diag module is optional, and UDP traffic isn't observed anyway

	all := slices.Concat(h.describe(tcp, owners), h.describe(h.withPublished(udp, true), owners))
	report.Listeners = all[:min(len(all), maxListeners)]
	report.Overflowed = report.Overflowed || len(all) > maxListeners
}

// describe returns the listeners that aren't meshd's, sorted and without duplicates.
func (h *host) describe(listeners []listener, owners owners) (all []observation.Listener) {
	for _, one := range listeners {
		if h.isMeshAddress(one.local) || h.isMeshProcess(one.user, one.cgroup) {
			continue
		}

		holder := workload{Container: one.container}
		if one.container == "" {
			holder = h.workload(one.user, one.cgroup)
		}

		owner := owners.of(holder)
		if port, ok := h.ports[one.local.Port()]; ok && !one.udp {
			owner.Service = port.service
		}

		all = append(all, observation.Listener{Owner: owner, Address: one.local, ContainerPort: one.containerPort, UDP: one.udp})
	}

	slices.SortFunc(all, func(a, b observation.Listener) int {
		return cmp.Or(a.Address.Compare(b.Address), compareOwners(a.Owner, b.Owner))
	})

	return slices.Compact(all)
}
