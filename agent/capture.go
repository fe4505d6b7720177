package agent

import (
	"context"
	"errors"
	"net"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/discover"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/synhold"
)

const (
	// captureWait is how long to wait for the servers and the proxy when turning capture on.
	captureWait = 8 * time.Second
	// captureInterval is how often the rules are recomputed even if no change was signaled.
	captureInterval = time.Second
)

// captureInputs returns the capture inputs that are available without a server.
func (c Config) captureInputs(a access, services *source.Snapshot) capture.Inputs {
	in := capture.Inputs{
		Config: c.Capture, Services: services, Servers: discover.Static(c.Servers), Ports: []uint16{DefaultServerPort, DefaultServerPort + 1, DefaultMeshPort, c.Proxy.MeshPort},
		Node:  c.NodeName,
		Users: []uint32{uint32(os.Geteuid()), uint32(max(a.proxyUID, 0))}, //nolint:gosec // user IDs
	}
	addresses := append([]string{c.Metrics.Address, c.Proxy.Metrics, c.ReadyAddress}, in.Servers...)
	if c.DNS != nil {
		addresses = append(addresses, c.DNS.WithDefaults().Addresses...)
	}
	for _, address := range addresses {
		_, text, _ := net.SplitHostPort(address)
		if port, err := strconv.ParseUint(text, 10, 16); err == nil {
			in.Ports = append(in.Ports, uint16(port))
		}
	}
	return in
}

func (h *host) captureInputs() capture.Inputs {
	in, seen := h.cfg.captureInputs(h.access, h.services.Snapshot()), h.view.Snapshot()
	in.Servers = append(seen.AnnouncedServers(), h.identity.Servers()...)
	in.Stages = h.stages.Kernel()
	in.Allows = h.policies.allows(seen, h.identity.SavedTrustDomain())
	if seen.Has(view.Listed()) { // a host that has lost its view keeps its current addresses
		in.Ranges, _ = seen.Directory().Ranges()
		in.Instances = h.topics.listing(seen).Addresses
	}
	return in
}

// updateCapture recomputes the rules and assigns new ports to callers whose ports were taken by other processes.
func (h *host) updateCapture(ctx context.Context) {
	if !h.capture.Active() {
		return
	}
	h.capture.Update(ctx, h.proxy.LostPorts()...)
}

// pollCapture calls updateCapture, and reports whether capture is on.
func (h *host) pollCapture(ctx context.Context) bool {
	h.updateCapture(ctx)
	return h.capture.Active()
}

// awaitCaptured implements capture.Agent.Await.
func (h *host) awaitCaptured(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, captureWait)
	defer cancel()
	for {
		if err := h.capture.Objection(); err != nil {
			return err
		}
		err := errors.New("no virtual addresses received from the servers → meshctl check")
		if !h.capture.Active() || len(h.capture.Rules()) > 0 {
			err = h.proxy.ServesCaptured()
		}
		if err == nil || !retry.Sleep(ctx, proxyhost.PlanGap) {
			return err
		}
	}
}

// captureProblems reports anything that should be captured or protected but isn't.
func (h *host) captureProblems() []catalog.Problem {
	var all problems.List
	status := h.capture.Status()
	for _, p := range slices.Concat(status.Problems, h.transparent.Problems()) {
		service := ""
		if !p.Service.IsZero() {
			service = p.Service.String()
		}
		if !p.Harmless {
			all.Add(catalog.ProblemCapture, "incomplete", catalog.SeverityError, service, "%s", p.Text)
		}
	}

	// Networks usually share the cause, so one warning is enough. The host's is first.
	gaps := slices.Concat(status.ReloadGaps, h.transparent.ReloadGaps())
	if len(gaps) > 0 {
		all.Add(catalog.ProblemCapture, "firewall-reload", catalog.SeverityWarning, "", "%s", gaps[0])
	}

	if status.OpenAtBoot != "" {
		all.Add(catalog.ProblemCapture, "open-at-boot", catalog.SeverityWarning, "", "%s", status.OpenAtBoot)
	}

	if gap := h.leases.Gap(h.proxy.State().Config, status.NoHold); gap != nil {
		all.Add(catalog.ProblemCapture, "accepts-first", catalog.SeverityWarning, "",
			"connect() to an adopted address succeeds even if the destination is down, which defeats health checks and failover: %s", holdAdvice(gap))
	}

	if status.Mode == capture.Off {
		all = append(all, problems.CaptureOff(h.services.Snapshot().Services, h.view.Snapshot())...)
	}
	return all
}

// holdAdvice describes why SYNs aren't held, with the remedy if there is a simple one.
func holdAdvice(gap error) string {
	if errors.Is(gap, synhold.ErrNoCapability) {
		return gap.Error() + " → meshd service accept, or run the Ansible role again"
	}

	return gap.Error()
}
