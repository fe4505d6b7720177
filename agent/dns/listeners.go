package dns

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

const (
	// listenRetry is how often an address that can't be opened is tried again. For that long, a new one is tried every newNetworkRetry.
	listenRetry     = time.Second
	newNetworkRetry = 20 * time.Millisecond
)

// listenAddress is an address in the network of the host or of a container.
type listenAddress struct{ network, address string }

// listenPlace describes the network and the callers served by a listenAddress.
type listenPlace struct {
	network netns.Namespace
	origin  string
	// restricted are the callers that are subject to egress rules. It is empty for the host, whose queries don't identify a service.
	callers, restricted []catalog.Name
}

// A Listener serves DNS at one address in one network.
type Listener struct {
	place atomic.Pointer[listenPlace]
	since time.Time
	stop  context.CancelFunc // nil until it is open
}

// Origin names the host or the workload whose queries the listener serves.
func (l *Listener) Origin() string { return l.place.Load().origin }

// ListenersConfig provides the parts of the agent that Listeners depends on.
type ListenersConfig struct {
	Log      *slog.Logger
	Services func() *source.Snapshot
	// Changed signals a change of Services.
	Changed changes.Source
	// Uncaptured is Place.Uncaptured, for any network.
	Uncaptured func(netns.Namespace, netip.Addr) string
	// Tested receives each result of a listener's forwarding test, and the zero result when the listener closes.
	Tested func(*Listener, TestResult)
}

// Listeners runs a Server on the host and in its containers' networks.
type Listeners struct {
	server *Server
	cfg    ListenersConfig

	// Only Run uses these fields.
	handover Handover
	all      map[listenAddress]*Listener
	serving  sync.WaitGroup

	mu       sync.Mutex
	failures []catalog.Problem
}

// NewListeners returns Listeners that has no open sockets yet.
func NewListeners(server *Server, cfg ListenersConfig) *Listeners {
	return &Listeners{server: server, cfg: cfg, all: map[listenAddress]*Listener{}}
}

// Run serves DNS until ctx is done. It retries an address that can't be opened.
func (d *Listeners) Run(ctx context.Context, handover Handover) error {
	d.handover = handover
	defer d.serving.Wait()

	var retry changes.Signal
	timer := time.AfterFunc(listenRetry, retry.Announce)
	defer timer.Stop()

	return changes.Follow(func(ctx context.Context) {
		failures, again := d.update(ctx, listenPlaces(d.server.cfg, d.cfg.Services()))
		if again > 0 {
			timer.Reset(again)
		}

		d.mu.Lock()
		defer d.mu.Unlock()
		for _, p := range failures {
			if !slices.Contains(d.failures, p) {
				d.cfg.Log.ErrorContext(ctx, "cannot listen on a DNS address; retrying", slog.String("cause", p.Text))
			}
		}
		d.failures = failures
	}, d.cfg.Changed, retry.Next)(ctx)
}

// Problems returns the addresses that can't be opened. It is safe for concurrent use.
func (d *Listeners) Problems() []catalog.Problem {
	d.mu.Lock()
	defer d.mu.Unlock()

	return slices.Clone(d.failures)
}

// update opens the wanted addresses and closes the others. again is when to retry, or 0.
func (d *Listeners) update(ctx context.Context, wanted map[listenAddress]*listenPlace) (failures []catalog.Problem, again time.Duration) {
	for at, l := range d.all {
		if wanted[at] == nil {
			if delete(d.all, at); l.stop != nil {
				l.stop()
			}
		}
	}
	for at, place := range wanted {
		if d.all[at] == nil {
			d.all[at] = &Listener{since: time.Now()}
		}
		l := d.all[at]
		if l.place.Store(place); l.stop != nil {
			continue
		}
		switch err := d.open(ctx, l, at.address); {
		case err == nil, errors.Is(err, netns.ErrGone):
		case time.Since(l.since) < listenRetry: // a new network's loopback interface takes a moment to come up
			again = newNetworkRetry
		default:
			failures = append(failures, catalog.Problem{
				Code: catalog.ProblemDNS, Kind: "listen-failed", Subject: place.origin, Severity: catalog.SeverityError,
				Text: fmt.Sprintf("cannot serve DNS for %s at %s: %v", place.origin, at.address, err),
			})
			again = cmp.Or(again, listenRetry)
		}
	}
	slices.SortFunc(failures, func(a, b catalog.Problem) int { return cmp.Compare(a.Text, b.Text) })
	return failures, again
}

func (d *Listeners) open(ctx context.Context, l *Listener, address string) error {
	network, handover := l.place.Load().network, d.handover
	if network.Name() != "" { // containers also send us queries for external names, which must not be delayed
		handover = Handover{}
	}
	sockets, err := netns.In(network, func() (Sockets, error) { return Listen(ctx, address, handover) })
	if err != nil {
		return err
	}
	serving, stop := context.WithCancel(ctx)
	l.stop = stop
	place := Place{
		Container:  network.Name() != "",
		Callers:    func() []catalog.Name { return l.place.Load().callers },
		Restricted: func() []catalog.Name { return l.place.Load().restricted },
		Uncaptured: func(a netip.Addr) string { return d.cfg.Uncaptured(network, a) },
		Dial: func(ctx context.Context, transport, recursor string) (net.Conn, error) {
			return netns.In(l.place.Load().network, func() (net.Conn, error) { return new(net.Dialer).DialContext(ctx, transport, recursor) })
		},
		Tested: func(result TestResult) { d.cfg.Tested(l, result) },
	}
	d.serving.Go(func() {
		d.server.Serve(serving, sockets, place)
		d.cfg.Tested(l, TestResult{})
	})
	return nil
}

// listenPlaces returns the addresses to listen on, skipping containers that need the port themselves.
func listenPlaces(cfg Config, services *source.Snapshot) map[listenAddress]*listenPlace {
	inside, _ := netip.ParseAddrPort(cfg.ContainerAddress)
	places, taken := map[string]*listenPlace{"": {origin: "the host"}}, map[string]bool{}
	type placedCaller struct {
		network string
		name    catalog.Name
	}
	seen := make(map[placedCaller]bool, len(services.Services))
	for i := range services.Services {
		s := &services.Services[i]
		network, d := s.Network.Name(), &s.Definition
		if places[network] == nil {
			places[network] = &listenPlace{network: s.Network, origin: s.Origin}
		}
		place := places[network]
		if !s.Drain {
			place.network = s.Network // a stopping container's namespace path may no longer be valid
		}
		if caller := (placedCaller{network, d.Ref()}); !seen[caller] {
			seen[caller] = true
			place.callers = append(place.callers, d.Ref())
		}
		if network != "" && d.CallsOutside() {
			place.restricted = append(place.restricted, d.Ref())
		}
		taken[network] = taken[network] || network != "" && needsPort(s, inside.Port())
	}
	all := map[listenAddress]*listenPlace{}
	for _, address := range cfg.Addresses {
		all[listenAddress{address: address}] = places[""]
	}
	for network, place := range places {
		if network != "" && inside.IsValid() && !taken[network] {
			all[listenAddress{network, cfg.ContainerAddress}] = place
		}
	}
	return all
}

// needsPort reports whether a workload declares a port in its network. The port may be outside the mesh, as with a DNS server whose
// only mesh service is its web interface.
func needsPort(s *source.Service, port uint16) bool {
	definition := &s.Definition

	return s.Published[source.PortKey(port, catalog.ProtocolUDP)] != "" ||
		s.Published[source.PortKey(port, catalog.ProtocolTCP)] != "" ||
		definition.Port == port ||
		slices.ContainsFunc(definition.Ports, func(p catalog.DefinitionPort) bool { return p.Port == port }) ||
		slices.ContainsFunc(definition.Upstreams, func(u catalog.Upstream) bool { return u.LocalPort == port })
}
