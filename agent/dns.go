package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
)

// dnsAddress is an address in the network of the host or of a container.
type dnsAddress struct{ network, address string }

// dnsPlace describes the network and the callers served by a dnsAddress.
type dnsPlace struct {
	network netns.Namespace
	origin  string
	// restricted are the callers that are subject to egress rules. It is empty for the host, whose queries don't identify a service.
	callers, restricted []catalog.Name
}

// dnsListener is the state of a dnsAddress.
type dnsListener struct {
	place atomic.Pointer[dnsPlace]
	since time.Time
	stop  context.CancelFunc // nil until it is open
}

// dnsListeners is the set of DNS listeners. It is owned by the serveDNS goroutine.
type dnsListeners struct {
	server     *dns.Server
	uncaptured func(netns.Namespace, netip.Addr) string
	handover   dns.Handover
	checks     *hostChecks
	all        map[dnsAddress]*dnsListener
	serving    sync.WaitGroup
}

// KeepSockets hands the agent the sockets that the previous process passed to keep. Call it before Run.
func (a *Agent) KeepSockets(kept []*os.File, keep func(syscall.Conn) error) {
	a.handover.Keep, a.captureHandover.Keep = keep, keep

	others := a.captureHandover.Adopt(kept)
	a.handover.Adopt(others, a.cfg.DNS)
}

// consulTokenFile returns the file with the token for Consul's names, or "" if they are off or have no token.
func (c Config) consulTokenFile() string {
	if c.DNS == nil || c.DNS.Consul == nil || c.ConsulAPI == nil {
		return ""
	}
	return cmp.Or(c.DNS.Consul.TokenFile, c.ConsulAPI.DefaultTokenFile)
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

// consulDirectory returns the catalog behind Consul's names, or nil if they are off.
func (c Config) consulDirectory(api *consulapi.Server) *consulapi.Directory {
	if file := c.consulTokenFile(); file != "" {
		return consulapi.LoadDirectory(api, file)
	}
	return nil
}

// newDNS returns the DNS server, or nil if it is off.
func newDNS(h *host) *dns.Server {
	if h.cfg.DNS == nil {
		return nil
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
	return dns.New(*h.cfg.DNS, parts)
}

// serveDNS serves DNS on the host and in its containers' networks until ctx is done. An address that
// can't be opened is reported as a host problem and retried.
func (h *host) serveDNS(ctx context.Context) error {
	d := &dnsListeners{
		server: h.dns, uncaptured: h.transparent.uncaptured, handover: h.handover, checks: &h.hostChecks,
		all: map[dnsAddress]*dnsListener{},
	}
	defer d.serving.Wait()
	if err := h.telemetry.Register(d.server.Metrics()); err != nil {
		return fmt.Errorf("register DNS metrics: %w", err)
	}
	var retry changes.Signal
	timer := time.AfterFunc(proxyhost.SocketRetry, retry.Announce)
	defer timer.Stop()
	return changes.Follow(func(ctx context.Context) {
		failures, again := d.update(ctx, dnsPlaces(h.cfg.DNS.WithDefaults(), h.services.Snapshot()))
		if again > 0 {
			timer.Reset(again)
		}
		h.mu.Lock()
		defer h.mu.Unlock()
		for _, p := range failures {
			if !slices.Contains(h.dnsErrors, p) {
				h.log.ErrorContext(ctx, "cannot listen on a DNS address; retrying", slog.String("cause", p.Text))
			}
		}
		h.dnsErrors = failures
	}, h.services.Changed, retry.Next)(ctx)
}

// update opens the wanted addresses and closes the others. again is when to retry, or 0.
func (d *dnsListeners) update(ctx context.Context, wanted map[dnsAddress]*dnsPlace) (failures problems.List, again time.Duration) {
	for at, l := range d.all {
		if wanted[at] == nil {
			if delete(d.all, at); l.stop != nil {
				l.stop()
			}
		}
	}
	for at, place := range wanted {
		if d.all[at] == nil {
			d.all[at] = &dnsListener{since: time.Now()}
		}
		l := d.all[at]
		if l.place.Store(place); l.stop != nil {
			continue
		}
		switch err := d.open(ctx, l, at.address); {
		case err == nil, errors.Is(err, netns.ErrGone):
		case time.Since(l.since) < proxyhost.SocketRetry: // a new network's loopback interface takes a moment to come up
			again = proxyhost.PlanGap
		default:
			failures.AddAbout(place.origin, catalog.ProblemDNS, "listen-failed", catalog.SeverityError, "",
				"cannot serve DNS for %s at %s: %v", place.origin, at.address, err)
			again = cmp.Or(again, proxyhost.SocketRetry)
		}
	}
	slices.SortFunc(failures, func(a, b catalog.Problem) int { return cmp.Compare(a.Text, b.Text) })
	return failures, again
}

func (d *dnsListeners) open(ctx context.Context, l *dnsListener, address string) error {
	network, handover := l.place.Load().network, d.handover
	if network.Name() != "" { // containers also send us queries for external names, which must not be delayed
		handover = dns.Handover{}
	}
	sockets, err := netns.In(network, func() (dns.Sockets, error) { return dns.Listen(ctx, address, handover) })
	if err != nil {
		return err
	}
	serving, stop := context.WithCancel(ctx)
	l.stop = stop
	place := dns.Place{
		Container:  network.Name() != "",
		Callers:    func() []catalog.Name { return l.place.Load().callers },
		Restricted: func() []catalog.Name { return l.place.Load().restricted },
		Uncaptured: func(a netip.Addr) string { return d.uncaptured(network, a) },
		Dial: func(ctx context.Context, transport, recursor string) (net.Conn, error) {
			return netns.In(l.place.Load().network, func() (net.Conn, error) { return new(net.Dialer).DialContext(ctx, transport, recursor) })
		},
		Tested: func(result dns.TestResult) { d.checks.setForwarding(l, result) },
	}
	d.serving.Go(func() {
		d.server.Serve(serving, sockets, place)
		d.checks.setForwarding(l, dns.TestResult{})
	})
	return nil
}

// dnsPlaces returns the addresses to listen on, skipping containers that need the port themselves.
func dnsPlaces(cfg dns.Config, services *source.Snapshot) map[dnsAddress]*dnsPlace {
	inside, _ := netip.ParseAddrPort(cfg.ContainerAddress)
	places, taken := map[string]*dnsPlace{"": {origin: "the host"}}, map[string]bool{}
	for _, s := range services.Services {
		network, d := s.Network.Name(), s.Definition.WithDefaults()
		if places[network] == nil {
			places[network] = &dnsPlace{network: s.Network, origin: s.Origin}
		}
		place := places[network]
		if !s.Drain {
			place.network = s.Network // a stopping container's namespace path may no longer be valid
		}
		if !slices.Contains(place.callers, d.Ref()) {
			place.callers = append(place.callers, d.Ref())
		}
		if network != "" && d.CallsOutside() {
			place.restricted = append(place.restricted, d.Ref())
		}
		taken[network] = taken[network] || needsPort(s, inside.Port())
	}
	all := map[dnsAddress]*dnsPlace{}
	for _, address := range cfg.Addresses {
		all[dnsAddress{address: address}] = places[""]
	}
	for network, place := range places {
		if network != "" && inside.IsValid() && !taken[network] {
			all[dnsAddress{network, cfg.ContainerAddress}] = place
		}
	}
	return all
}

// needsPort reports whether a workload declares a port in its network. The port may be outside the mesh, as with a DNS server whose
// only mesh service is its web interface.
func needsPort(s source.Service, port uint16) bool {
	definition := s.Definition.WithDefaults()

	return s.Published[source.PortKey(port, catalog.ProtocolUDP)] != "" ||
		s.Published[source.PortKey(port, catalog.ProtocolTCP)] != "" ||
		slices.ContainsFunc(definition.Ports, func(p catalog.DefinitionPort) bool { return p.Port == port }) ||
		slices.ContainsFunc(definition.Upstreams, func(u catalog.Upstream) bool { return u.LocalPort == port })
}

// dnsProblems returns the addresses that can't be opened, what keeps names from being forwarded or looked up, and the
// services of this host that have no virtual address although they are registered.
func (h *host) dnsProblems() []catalog.Problem {
	var all problems.List
	h.mu.Lock()
	all = append(all, h.dnsErrors...)
	h.mu.Unlock()
	if h.dns != nil && h.dns.Problem() != "" {
		all.Add(catalog.ProblemDNS, "server-failed", catalog.SeverityError, "", "%s", h.dns.Problem())
	}
	if h.consulNames != nil {
		switch err := h.consulNames.Err(); {
		case err == nil:
		case h.cfg.consulTokenFile() == h.cfg.ConsulAPI.DefaultTokenFile: // a read-only token would break registrations
			all.Add(catalog.ProblemDNS, "consul-token", catalog.SeverityError, "",
				"Consul's DNS names do not resolve with the token in %s: %v → replace the Consul API's default token in that file",
				h.cfg.consulTokenFile(), err)
		default:
			all.Add(catalog.ProblemDNS, "consul-token", catalog.SeverityError, "",
				"Consul's DNS names do not resolve with the token in %s: %v → save the output of meshctl token create --policy read-only in that file", h.cfg.consulTokenFile(), err)
		}
	}
	if connection, _ := h.view.Connection(); connection == nil || h.cfg.DNS == nil {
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
