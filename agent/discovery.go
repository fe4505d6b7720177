package agent

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/observe"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/source/containers"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/internal/system"
)

// engineInterval is how often a discovering host checks whether a container engine has appeared.
const engineInterval = 5 * time.Second

// discovery connects the observer of direct traffic to the rest of the agent.
type discovery struct {
	host     *host
	observer *observe.Observer
	// engine names the containers on a discovering host that has no containers block, and is nil otherwise. Their labels have no effect.
	engine source.Source
}

func newDiscovery(h *host) *discovery {
	d := &discovery{host: h}
	triggers := []changes.Source{h.services.Changed, h.checks.ListenersChanged, h.capture.Changed}

	if h.cfg.Discover && h.cfg.Containers == nil {
		d.engine = containers.New(containers.Config{}, nil)[0]
		triggers = append(triggers, d.engine.Changed)
	}

	d.observer = observe.New(observe.Config{
		Log:      h.log,
		Dir:      h.dir,
		Discover: h.cfg.Discover,
		Disabled: h.cfg.Machine != nil || !system.Linux,
		Table:    h.capture.AuxiliaryTable(observe.TableName),
		Inputs:   d.inputs,
		Triggers: triggers,
	})

	return d
}

func (d *discovery) run(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return d.observer.Run(ctx) })

	if d.engine != nil {
		group.Go(func() error { return d.watchEngine(ctx) })
	}

	return group.Wait()
}

// watchEngine waits for an engine before it starts the watcher, whose retries would keep a host without one busy.
func (d *discovery) watchEngine(ctx context.Context) error {
	for !containers.HasLocalEngine() {
		select {
		case <-ctx.Done():
			return nil
		case <-changes.Beat(engineInterval):
		}
	}

	return d.engine.Run(ctx)
}

func (d *discovery) inputs() observe.Inputs {
	h := d.host
	services, seen := h.services.Snapshot(), h.view.Snapshot()
	captureInputs := h.cfg.captureInputs(h.access, services)

	inputs := observe.Inputs{
		Services:  services.Services,
		Groups:    services.Groups,
		Capture:   h.capture.Rules(),
		Adoption:  seen.Adoption,
		ProxyUser: uint32(max(h.access.proxyUID, 0)), //nolint:gosec // a user ID
		MeshPorts: captureInputs.Ports,

		CapturePorts: captureInputs.Config.CallerPorts(),
	}

	if d.engine != nil {
		inputs.Groups = slices.Concat(inputs.Groups, d.engine.State().Groups)
	}

	for _, server := range slices.Concat(seen.AnnouncedServers(), h.identity.Servers()) {
		if address, err := netip.ParseAddrPort(server); err == nil {
			inputs.MeshAddresses = append(inputs.MeshAddresses, address)
		}
	}

	for _, listener := range h.proxy.Listeners() {
		address, err := observe.ParseListenAddress(listener.Address)
		if err == nil && (listener.Open || listener.Held) && !address.Addr().IsLoopback() {
			inputs.MeshAddresses = append(inputs.MeshAddresses, address)
		}
	}

	return inputs
}

// report returns the host's observations, with fresh counters.
func (d *discovery) report(ctx context.Context) observation.Report {
	report := d.observer.Report(ctx)
	report.Instances = adoptedInstances(d.host)
	report.Connect = connectMode(d.host)

	if report.Discovering {
		observe.AttributeActivatedSockets(ctx, report.Listeners)
		observe.MarkReplacedCronJobs(ctx, report.Outbound)
		report.Proposals = proposeServices(d.host, report)
	}

	return report
}

func (d *discovery) findUpstreams(test observation.UpstreamTest) []observation.UpstreamResult {
	return plan.FindUpstreams(d.host.proxy.State().Config, d.host.services.Snapshot().Services, test)
}

// observedCapture makes "capture off" wait until the rules that observe protected ports are gone too.
type observedCapture struct {
	*capture.Manager
	observer *observe.Observer
}

func (c observedCapture) Off(ctx context.Context) error {
	defer c.observer.Reconcile(ctx)

	return c.Manager.Off(ctx)
}
