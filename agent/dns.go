package agent

import (
	"context"
	"fmt"
	"os"
	"syscall"

	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// KeepSockets hands the agent the sockets that the previous process passed to keep. Call it before Run.
func (a *Agent) KeepSockets(kept []*os.File, keep func(syscall.Conn) error) {
	a.handover.Keep, a.captureHandover.Keep = keep, keep

	others := a.captureHandover.Adopt(kept)
	a.handover.Adopt(others, a.cfg.DNS)
}

// validateDNS checks the dns block, and the settings that it depends on.
func (c Config) validateDNS(p *catalog.Problems) {
	if c.DNS == nil {
		return
	}
	switch p.Under("dns", c.DNS.Validate()); {
	case c.DNS.Consul == nil:
	case c.ConsulAPI == nil:
		p.Add("dns.consul", "requires the Consul API, whose catalog it serves: add a consul_api block")
	case c.consulTokenFile() == "":
		p.Add("dns.consul.token_file", "missing: specify a file with an API token that can read services, instances and nodes, or set consul_api.default_token_file")
	}
}

// newDNS returns the DNS server and its listeners, or nil if it is off.
func newDNS(h *host) (*dns.Server, *dns.Listeners) {
	if h.cfg.DNS == nil {
		return nil, nil
	}
	parts := dns.Host{
		View: h.view, Use: h.topics.use, Captured: h.capture.Active, Reachable: h.prober.Reachable, ResolvedRole: h.roles.lookup,
		Plan: func() proxy.Config { return h.proxy.State().Config }, Root: "/", Started: h.started,
	}
	if h.consulNames != nil {
		parts.Consul, parts.Datacenter = h.consulNames, h.cfg.ConsulAPI.WithDefaults().Datacenter
		parts.DefaultDatacenter = h.cfg.ConsulAPI.Datacenter == ""
		parts.Remote = func(datacenter string) (dns.ConsulRecords, <-chan struct{}, error) {
			return h.consulNames.Datacenter(datacenter)
		}
	}
	server := dns.New(*h.cfg.DNS, parts)

	return server, dns.NewListeners(server, dns.ListenersConfig{
		Log: h.log, Services: h.services.Snapshot, Changed: h.services.Changed,
		Uncaptured: h.transparent.uncaptured, Tested: h.hostChecks.setForwarding,
	})
}

// serveDNS serves DNS until ctx is done.
func (h *host) serveDNS(ctx context.Context) error {
	if err := h.telemetry.Register(h.dns.Metrics()); err != nil {
		return fmt.Errorf("register DNS metrics: %w", err)
	}
	return h.dnsListeners.Run(ctx, h.handover)
}

// dnsProblems returns the addresses that can't be opened, what keeps names from being forwarded or looked up, and the
// services of this host that have no virtual address although they are registered.
func (h *host) dnsProblems() []catalog.Problem {
	if h.dns == nil {
		return nil
	}
	all := problems.List(h.dnsListeners.Problems())
	if h.dns.Problem() != "" {
		all.Add(catalog.ProblemDNS, "server-failed", catalog.SeverityError, "", "%s", h.dns.Problem())
	}
	if h.consulNames != nil {
		all = append(all, h.consulNames.Problems()...)
	}
	if connection, _ := h.view.Connection(); connection == nil {
		return all
	}
	directory := h.view.Snapshot().Directory()
	ranges, ok := directory.Ranges()
	if status := h.syncer.Status(); !ok || !status.Current || len(status.Refusals) > 0 {
		return all
	}
	for _, d := range h.services.Definitions() {
		if _, _, ok := directory.Addresses(d.Ref()); !ok && len(d.Service().Ports) > 0 {
			all.Add(catalog.ProblemDNS, "no-address", catalog.SeverityError, d.Ref().String(),
				"%s has no virtual address and therefore no DNS name: if %s is exhausted, set a larger virtual_addresses.ipv4 range on the servers", d.Ref().Short(), ranges.IPv4)
		}
	}
	return all
}
