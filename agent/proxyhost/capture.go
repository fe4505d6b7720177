package proxyhost

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

// captured returns the callers that need listeners.
func (m *Manager) captured() (all []plan.Captured) {
	for _, r := range m.cfg.CaptureRules() {
		for _, c := range r.Callers {
			all = append(all, capturedCaller(r, c))
		}
	}
	return all
}

func capturedCaller(r *capture.Rules, c capture.Caller) plan.Captured {
	return plan.Captured{Source: c.Service, Network: r.Network.Name(), Port: c.Port, Via: r.Via(), Egress: r.Egress(c)}
}

func (m *Manager) swappedPorts() []string {
	if m.cfg.SwappedPorts == nil {
		return nil
	}

	return m.cfg.SwappedPorts()
}

// servedListeners returns the listeners that need a socket, and whether the result may soon change without a signal.
// Connections queue while a proxy restarts. If it has crashed, or stays down after an orderly stop, captured connections are refused.
func (p *planner) servedListeners() (listeners []proxy.Listener, unsettled bool) {
	if len(p.inputs.Captured) == 0 || slices.ContainsFunc(p.m.cfg.Feed.Status(), func(s feed.ProxyStatus) bool { return s.State != feed.Draining }) {
		p.proxyless = time.Time{}
		return p.config.Listeners, false
	}
	if p.proxyless.IsZero() {
		p.proxyless = time.Now()
	}
	if time.Since(p.proxyless) < SocketRetry || p.m.outage.awaitsStart(p.m.cfg.Feed) {
		return p.config.Listeners, true
	}
	captured := func(l proxy.Listener) bool { return l.Via.IsValid() }
	for _, l := range p.config.Listeners {
		if f := p.passed[l.Name]; f != nil && captured(l) {
			p.m.resetQueue(p.config, l, f) // closing the socket would discard its queue without a count
		}
	}
	return slices.DeleteFunc(slices.Clone(p.config.Listeners), captured), false
}

// ServesCaptured returns why the proxy does not serve exactly the captured callers yet, or nil.
func (m *Manager) ServesCaptured() error {
	planned := m.State()
	missing := 0
	for _, c := range m.captured() {
		for _, l := range c.Listeners() {
			// Report the cause here: a failed attempt removes the listener, so meshctl check no longer shows it.
			if i := slices.IndexFunc(planned.Listeners, func(s ListenerStatus) bool { return s.Name == l.Name && s.Waiting != "" }); i >= 0 {
				return fmt.Errorf("cannot listen on %s for %s: %s → to use other ports, set capture.first_port in agent.hcl", l.Address, c.Source.Short(), planned.Listeners[i].Waiting)
			}
			if missing++; !slices.ContainsFunc(planned.Listeners, func(s ListenerStatus) bool { return s.Name == l.Name && s.Open }) {
				return fmt.Errorf("cannot listen on %s for %s → meshctl check --local", l.Address, c.Source.Short())
			}
		}
	}
	for _, l := range planned.Config.Listeners {
		if l.Kind == proxy.ListenCaptured {
			missing--
		}
	}
	outdated := missing != 0 || !slices.Equal(planned.Config.SwappedPorts, m.swappedPorts())
	if outdated || !slices.ContainsFunc(m.cfg.Feed.Status(), func(s feed.ProxyStatus) bool { return s.State == feed.Active && s.Current }) {
		return errors.New("mesh-proxy has not applied the new configuration → meshctl proxy status --local")
	}
	return nil
}

// LostPorts returns the ports of listeners that another process has held for a while.
func (m *Manager) LostPorts() (lost []uint16) {
	for _, l := range m.Listeners() {
		if !l.inUse || time.Since(l.Since) <= holderInterval {
			continue
		}

		if address, err := parseListen(l.Address); err == nil && !m.proxyHolds(address) {
			lost = append(lost, address.Port())
		}
	}

	return lost
}

// proxyHolds reports whether one of our proxies listens on an address. After an agent restart, its ports count as in use until it has
// reconnected, which can take long on a busy host. Moving them would refuse the calls that it is serving.
func (m *Manager) proxyHolds(address netip.AddrPort) bool {
	pids := m.cfg.Feed.PIDs()

	return len(pids) > 0 && procnet.HolderOf(address, pids).PID != 0
}
