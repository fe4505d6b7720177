package appdial

import (
	"container/list"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/sock"
)

// This file chooses the address that an application with an adoption stage sees. See ADR 0083.

// Placeholders replace an address that the application can't or mustn't see. No access rule is likely to allow them.
var (
	placeholderIPv4 = netip.MustParseAddr("192.0.0.8") // the dummy address of RFC 7600
	placeholderIPv6 = netip.MustParseAddr("100::1")    // in the discard prefix of RFC 6666
	// placeholderLocal is the only one that works without the kernel's rules.
	placeholderLocal = netip.MustParseAddr("127.0.0.8")
)

// Origin describes where an inbound call came from.
type Origin struct {
	// Remote and Local are the two ends of the mesh connection.
	Remote, Local netip.Addr
	// Relayed is the address that an ingress gateway claims for its client. It is zero for other callers.
	Relayed netip.Addr
	// Dialed is the adopted address that the caller claims to have connected to, or zero.
	Dialed netip.AddrPort
}

// TrustedAddress returns the caller's address. designated is set if the caller may relay its clients' addresses.
func (o Origin) TrustedAddress(designated bool) netip.Addr {
	switch {
	case !designated || !o.Relayed.IsValid() || o.Relayed.IsLoopback():
		return o.Remote
	case o.Relayed.IsGlobalUnicast():
		return o.Relayed
	default:
		return placeholderIPv4
	}
}

// Source is the source of a connection to an application. Only calls with equal values may share a connection.
type Source struct {
	// caller is the real address, and shown is the one that the application sees.
	caller, shown netip.Addr
	// Swapped is set if the connection needs the kernel's rules.
	Swapped bool
}

// stagedPort is an application's port to which an adoption stage applies. The zero value stands for any other port.
type stagedPort struct {
	Address netip.AddrPort
	canSwap bool
}

func newStagedPort(in proxy.Inbound, swappedPorts []string) stagedPort {
	// An application that expects a PROXY header usually accepts it only from localhost.
	if !in.Staged || in.ProxyProtocol || in.Network != "" || in.Outside != nil {
		return stagedPort{}
	}

	address, err := netip.ParseAddrPort(in.Local)
	if err != nil || !address.Addr().IsLoopback() {
		return stagedPort{}
	}

	return stagedPort{
		Address: netip.AddrPortFrom(address.Addr().Unmap().WithZone(""), address.Port()),
		canSwap: in.PreserveCallerAddress || slices.Contains(swappedPorts, in.Local), // the setting allows no fallback
	}
}

// Source chooses the source address for a call.
func (p stagedPort) Source(from Origin, designated bool) Source {
	app := p.Address.Addr()
	caller := from.TrustedAddress(designated)

	shown := caller
	if !p.canSwap {
		shown = from.Local
	}

	// A gateway's clients aren't local, even if the gateway is.
	isLocalhost := caller.IsLoopback() && !from.Relayed.IsValid()
	usable := shown.IsValid() && shown.Is4() == app.Is4() && (isLocalhost || !shown.IsLoopback())
	if !usable {
		shown = p.placeholder()
	}

	return Source{caller: caller, shown: shown, Swapped: shown != from.Local && !shown.IsLoopback()}
}

func (p stagedPort) placeholder() netip.Addr {
	isIPv4 := p.Address.Addr().Is4()

	switch {
	case p.canSwap && isIPv4:
		return placeholderIPv4
	case p.canSwap:
		return placeholderIPv6
	case isIPv4:
		return placeholderLocal
	default:
		return netip.IPv6Loopback() // IPv6 has no other loopback address
	}
}

// ParseRelayed parses the value of l7.FieldClient.
func ParseRelayed(value string) netip.Addr {
	address, err := netip.ParseAddr(value)
	if err != nil || address.Zone() != "" {
		return placeholderIPv4
	}

	return address.Unmap()
}

var errNotLoopback = errors.New("preserve_caller_address requires an application on a loopback address in the proxy's network")

// DialAs connects to an application so that it sees the caller's address. It never falls back to the proxy's address, because
// applications often trust localhost.
func (d *Dialer) DialAs(ctx context.Context, from Origin, in *proxy.Inbound) (net.Conn, error) {
	caller := from.Remote
	app, _ := netip.ParseAddrPort(in.Local) // a hostname gives the zero value
	app = netip.AddrPortFrom(app.Addr().Unmap().WithZone(""), app.Port())
	switch {
	case !app.Addr().IsLoopback() || in.Network != "" || in.Outside != nil:
		return nil, errNotLoopback
	case !caller.IsValid() || caller.Is4() != app.Addr().Is4():
		return nil, fmt.Errorf("cannot preserve the caller's address %s on a connection to %s: set the service's address to a loopback address of the same IP family", caller, app)
	}

	return d.DialFrom(ctx, Source{shown: caller, Swapped: !caller.IsLoopback() && caller != from.Local}, app)
}

// DialFrom connects to an application on a loopback address. The connection implements sock.Duplex.
func (d *Dialer) DialFrom(ctx context.Context, source Source, app netip.AddrPort) (net.Conn, error) {
	connect := (*dial.Dialer).From
	if source.Swapped {
		connect = (*dial.Dialer).AsCaller
	}

	tc, err := connect(d.TCP, ctx, source.shown, app)
	switch {
	case err == nil:
		return sock.New(tc), nil
	case source.Swapped:
		return nil, fmt.Errorf("cannot connect to %s as %s (check that the application is listening and that traffic capture is on): %w", app, source.shown, err)
	default:
		return nil, err
	}
}

// The limits on one staged port's pools. Behind an ingress gateway, the number of callers is unbounded.
const (
	maxCallerPools = 1024
	// maxCallerIdle is the total of idle connections that a sweep leaves open.
	maxCallerIdle  = 512
	callerPoolIdle = time.Minute
)

// CallerPools holds a staged port's HTTP connections, separately for each caller address. It is safe for concurrent use.
type CallerPools struct {
	stagedPort
	build func(Source) httppool.Pools

	mu       sync.Mutex
	bySource map[Source]*list.Element
	recent   list.List // of *callerPool, most recently used first
	retired  bool
}

type callerPool struct {
	httppool.Pools
	source Source
	used   time.Time
}

func poolIn(element *list.Element) *callerPool {
	pool, _ := element.Value.(*callerPool)
	return pool
}

func (d *Dialer) newCallerPools(port stagedPort, cfg http2.PoolConfig, protocol catalog.Protocol) *CallerPools {
	build := func(source Source) httppool.Pools {
		return httppool.New(cfg, protocol, func(ctx context.Context, _ httppool.Version) (net.Conn, error) {
			return d.DialFrom(ctx, source, port.Address)
		})
	}

	return &CallerPools{stagedPort: port, build: build, bySource: map[Source]*list.Element{}}
}

// Get returns the pools of a source. It may evict another source's, whose requests in progress finish normally.
func (p *CallerPools) Get(source Source, now time.Time) *httppool.Pools {
	p.mu.Lock()
	defer p.mu.Unlock()

	element, ok := p.bySource[source]
	if !ok {
		element = p.recent.PushFront(&callerPool{Pools: p.build(source), source: source})
		p.bySource[source] = element
	}

	pool := poolIn(element)
	pool.used = now
	p.recent.MoveToFront(element)

	if p.retired || p.recent.Len() > maxCallerPools {
		p.evictOldestLocked()
	}

	return &pool.Pools
}

func (p *CallerPools) evictOldestLocked() {
	oldest := p.recent.Back()
	pool := poolIn(oldest)

	p.recent.Remove(oldest)
	delete(p.bySource, pool.source)
	pool.Retire()
}

// sweep evicts the least recently used pools while they have expired, or too many connections are idle.
func (p *CallerPools) sweep(now time.Time) {
	idle := 0
	p.each(func(ps *httppool.Pools) { idle += ps.Idle() })

	p.mu.Lock()
	defer p.mu.Unlock()

	for p.recent.Len() > 0 {
		oldest := poolIn(p.recent.Back())
		if idle <= maxCallerIdle && now.Sub(oldest.used) < callerPoolIdle {
			return
		}

		idle -= oldest.Idle()
		p.evictOldestLocked()
	}
}

func (p *CallerPools) each(visit func(*httppool.Pools)) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, element := range p.bySource {
		visit(&poolIn(element).Pools)
	}
}

// retire closes idle connections now, and the others when they become idle.
func (p *CallerPools) retire() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.retired = true
	for p.recent.Len() > 0 {
		p.evictOldestLocked()
	}
}

// SwapWatch notices that capture was turned off while no agent could send a new plan. It relies only on the kernel's routing rules,
// which callers can't influence. See ADR 0083. The zero value is ready to use.
type SwapWatch struct {
	Detached atomic.Bool // the plan may be outdated
}

// Needed reports whether sweeps must poll the kernel.
func (w *SwapWatch) Needed(config *proxy.Config) bool {
	return w.Detached.Load() && slices.ContainsFunc(config.Inbounds, func(in proxy.Inbound) bool {
		return in.Staged && slices.Contains(config.SwappedPorts, in.Local)
	})
}

// UsablePorts returns config.SwappedPorts, unless their rules are known to be gone.
func (w *SwapWatch) UsablePorts(config *proxy.Config) []string {
	if !w.Needed(config) {
		return config.SwappedPorts
	}

	// A listing can skip entries while unrelated rules are being deleted, so a second one must agree.
	for range 2 {
		if !swapRoutingRemoved() {
			return config.SwappedPorts
		}
	}

	return nil
}
