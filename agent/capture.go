package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// captureLevel is the feature level of proxies that know captured listeners.
	captureLevel = 4
	// capturePatience is how long turning capture on waits for the servers and the proxy.
	capturePatience = 8 * time.Second
	// captureInterval is how often the rules are derived without a known cause.
	captureInterval = time.Second
)

// captureInputs returns those that need no server.
func (c Config) captureInputs(a access, services *source.Snapshot) capture.Inputs {
	in := capture.Inputs{
		Config: c.Capture, Services: services, Servers: c.Servers, Ports: []uint16{DefaultServerPort, DefaultServerPort + 1, DefaultMeshPort, c.Proxy.MeshPort},
		Users: []uint32{uint32(os.Geteuid()), uint32(max(a.proxyUID, 0))}, //nolint:gosec // numbers of users
	}
	addresses := append([]string{c.Metrics.Address, c.Proxy.Metrics, c.ReadyAddress}, c.Servers...)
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
	if seen.Has(view.Listed()) { // a host that has lost its view keeps the addresses that it has
		in.Ranges, _ = seen.Directory().Ranges()
		in.Instances = h.listing(seen).Addresses
	}
	return in
}

func (h *host) listing(seen *view.Snapshot) *view.Listing {
	l := seen.Listing(h.listed.Load())
	h.listed.Store(l)
	return l
}

// updateCapture derives the rules, and moves the callers whose ports other processes have.
func (h *host) updateCapture(ctx context.Context) {
	if !h.capture.Active() {
		return
	}
	var lost []uint16
	for _, l := range h.listeners() {
		if address, err := parseListen(l.Address); err == nil && l.inUse && time.Since(l.Since) > holderInterval {
			lost = append(lost, address.Port())
		}
	}
	h.capture.Update(ctx, lost...)
}

// captured returns the callers that need listeners.
func (h *host) captured() (all []plan.Captured) {
	for _, r := range h.capture.Rules() {
		for _, c := range r.Callers {
			all = append(all, plan.Captured{Source: c.Service, Network: r.Network.Name(), Port: c.Port, Via: r.Via(), Egress: r.Egress(c)})
		}
	}
	return all
}

// servedListeners returns the listeners that need a socket, and whether that may soon change by
// itself. Connections queue while a proxy restarts. If it stays away, captured ones are refused.
func (p *planner) servedListeners() (listeners []proxy.Listener, unsettled bool) {
	for _, r := range p.h.capture.Rules() {
		if _, known := p.sockets.networks[r.Network.Name()]; !known {
			p.sockets.networks[r.Network.Name()] = r.Network
		}
	}
	if len(p.inputs.Captured) == 0 || slices.ContainsFunc(p.h.feed.Status(), func(s feed.ProxyStatus) bool { return s.State != feed.Draining }) {
		p.proxyless = time.Time{}
		return p.config.Listeners, false
	}
	if p.proxyless.IsZero() {
		p.proxyless = time.Now()
	}
	if time.Since(p.proxyless) < socketRetry {
		return p.config.Listeners, true
	}
	return slices.DeleteFunc(slices.Clone(p.config.Listeners), func(l proxy.Listener) bool { return l.Via.IsValid() }), false
}

// awaitCaptured implements capture.Agent.Await.
func (h *host) awaitCaptured(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, capturePatience)
	defer cancel()
	for {
		if err := h.capture.Objection(); err != nil {
			return err
		}
		err := h.servesCaptured()
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(planGap):
		}
	}
}

func (h *host) servesCaptured() error {
	if h.capture.Active() && len(h.capture.Rules()) == 0 {
		return errors.New("no server has told the virtual addresses; all servers must run this version → meshctl check")
	}
	h.mu.Lock()
	planned := h.planned
	h.mu.Unlock()
	missing := 0
	for _, c := range h.captured() {
		for _, l := range c.Listeners() {
			if missing++; !slices.ContainsFunc(planned.listeners, func(s ListenerStatus) bool { return s.Name == l.Name && s.Open }) {
				return fmt.Errorf("%s can't be opened for %s → meshctl check --local", l.Address, c.Source.Short())
			}
		}
	}
	for _, l := range planned.config.Listeners {
		if l.Kind == proxy.ListenCaptured {
			missing--
		}
	}
	if missing != 0 || !slices.ContainsFunc(h.feed.Status(), func(s feed.ProxyStatus) bool { return s.State == feed.Active && s.Current }) {
		return errors.New("mesh-proxy has not taken the new plan → meshctl proxy status --local")
	}
	return nil
}

// want subscribes what a caller of the proxy waits for.
func (h *host) want(w proxy.Want) error {
	if !w.Address.IsValid() {
		return h.use(w.Source, w.Service)
	}
	seen := h.view.Snapshot()
	if service, virtual := seen.Directory().Service(w.Address.Addr()); virtual {
		return h.use(w.Source, service)
	}
	candidates := h.listing(seen).ByAddress[w.Address].Candidates
	if len(candidates) == 0 {
		return fmt.Errorf("no service has the address %s", w.Address)
	}
	var failed []error
	for _, p := range candidates {
		if err := h.use(w.Source, p.Service); err != nil {
			failed = append(failed, err)
		}
	}
	if len(failed) == len(candidates) {
		return failed[0]
	}
	return nil
}

// addCapture adds what is not captured or protected although it should be.
func (h *host) addCapture(all *problemList) {
	status := h.capture.Status()
	for _, p := range status.Problems {
		service := ""
		if !p.Service.IsZero() {
			service = p.Service.String()
		}
		if !p.Harmless {
			all.add(catalog.ProblemCapture, catalog.SeverityError, service, "%s", p.Text)
		}
	}
	for _, d := range h.services.Definitions() {
		if len(d.EgressPorts) > 0 && status.Mode == capture.Off {
			all.add(catalog.ProblemCapture, catalog.SeverityError, d.Ref().String(),
				"egress_ports of %s has no effect, because capture is off on this host → meshctl capture on", d.Ref().Short())
		}
		if d.Protect && status.Mode == capture.Off {
			all.add(catalog.ProblemCapture, catalog.SeverityError, d.Ref().String(),
				"%s is not protected, because capture is off on this host → meshctl capture on", d.Ref().Short())
		}
	}
}

// unprotected leaves out the services whose ports are all closed.
func (h *host) unprotected(services []source.Service) []source.Service {
	closed := h.capture.Status().Protected
	return slices.DeleteFunc(slices.Clone(services), func(s source.Service) bool {
		return !slices.ContainsFunc(s.Definition.WithDefaults().Ports, func(port catalog.DefinitionPort) bool {
			return !slices.ContainsFunc(closed, func(p capture.PortStatus) bool {
				return p.Network.Name() == s.Network.Name() && p.Port == port.Port && p.Permissive.Before(time.Now())
			})
		})
	})
}

func (h *host) collectCapture(out chan<- prometheus.Metric) {
	s := h.capture.Status()
	if s.Mode == capture.Off {
		return
	}
	out <- prometheus.MustNewConstMetric(prometheus.NewDesc("mesh_agent_capture_callers", "Users and containers that are captured.", []string{"mode"}, nil),
		prometheus.GaugeValue, float64(len(s.Callers)), string(s.Mode))
	out <- prometheus.MustNewConstMetric(prometheus.NewDesc("mesh_agent_capture_repairs_total", "Changes of the table by other programs.", nil, nil),
		prometheus.CounterValue, float64(s.Repairs))
}
