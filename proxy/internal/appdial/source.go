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
)

// This file chooses the address that an application with an adoption stage sees. See proxy/dial/DESIGN.md.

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

// ViaIngress reports whether the call is from a client of an ingress gateway. The claim needs no proof, because it can only reduce trust.
func (o Origin) ViaIngress() bool { return o.Relayed.IsValid() }

// ShownAddress is TrustedAddress, except that a gateway's client gets a placeholder instead of a loopback address.
func (o Origin) ShownAddress(designated bool) netip.Addr {
	address := o.TrustedAddress(designated)
	if o.ViaIngress() && address.IsLoopback() {
		return placeholderFor(address)
	}

	return address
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

// Source holds the addresses of a connection to an application. Only calls with equal values may share a connection.
type Source struct {
	// caller is the real address, and shown is the one that the application sees.
	caller, shown netip.Addr
	// app is the address at which the application accepts the connection.
	app netip.AddrPort
	// selector is as in proxy.DialedAddresses. It is 0 unless a swapped connection goes to a real address.
	selector uint16
	// Swapped is set if the connection needs the kernel's rules.
	Swapped bool
}

// IsLoopback reports whether the application sees a loopback address.
func (s Source) IsLoopback() bool { return s.shown.IsLoopback() }

// entrance returns the address that the kernel's rules translate into the application's.
func (s Source) entrance() netip.AddrPort {
	switch {
	case s.selector == 0:
		return s.app
	case s.app.Addr().Is4():
		return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), s.selector)
	default:
		return netip.AddrPortFrom(netip.IPv6Loopback(), s.selector)
	}
}

// stagedPort is an application's port to which an adoption stage applies. The zero value stands for any other port.
type stagedPort struct {
	Address netip.AddrPort
	canSwap bool
	// mustSwap is set by preserve_caller_address, which allows no fallback.
	mustSwap bool
	// dialedKey identifies the value of proxy.Inbound.Dialed.
	dialedKey string
}

func newStagedPort(in proxy.Inbound, swappedPorts []string) stagedPort {
	// An application that expects a PROXY header usually accepts it only from localhost.
	if !in.Staged || in.ProxyProtocol || in.Network != "" || in.Outside != nil {
		return stagedPort{}
	}

	address, err := netip.ParseAddrPort(in.Local)
	if err != nil || !address.Addr().IsLoopback() && in.Dialed == nil {
		return stagedPort{}
	}

	port := stagedPort{
		Address:  netip.AddrPortFrom(address.Addr().Unmap().WithZone(""), address.Port()),
		canSwap:  in.PreserveCallerAddress || slices.Contains(swappedPorts, in.Local),
		mustSwap: in.PreserveCallerAddress,
	}
	if in.Dialed != nil {
		port.dialedKey = fmt.Sprint(*in.Dialed)
	}

	return port
}

// Source chooses the source address for a call to the port's loopback address.
func (p stagedPort) Source(from Origin, designated bool) Source {
	app := p.Address.Addr()
	caller := from.TrustedAddress(designated)

	shown := caller
	if !p.canSwap {
		shown = from.Local
	}

	// A gateway's clients aren't local, even if the gateway is.
	isLocalhost := caller.IsLoopback() && !from.ViaIngress()
	usable := shown.IsValid() && shown.Is4() == app.Is4() && (isLocalhost || !shown.IsLoopback())
	if !usable {
		shown = p.placeholder()
	}

	return Source{caller: caller, shown: shown, app: p.Address, Swapped: shown != from.Local && !shown.IsLoopback()}
}

func (p stagedPort) placeholder() netip.Addr {
	switch {
	case p.canSwap:
		return placeholderFor(p.Address.Addr())
	case p.Address.Addr().Is4():
		return placeholderLocal
	default:
		return netip.IPv6Loopback() // IPv6 has no other loopback address
	}
}

// placeholderFor returns the placeholder in the IP family of app.
func placeholderFor(app netip.Addr) netip.Addr {
	if app.Is4() {
		return placeholderIPv4
	}

	return placeholderIPv6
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
	caller := from.ShownAddress(false)
	app, _ := netip.ParseAddrPort(in.Local) // a hostname gives the zero value
	app = netip.AddrPortFrom(app.Addr().Unmap().WithZone(""), app.Port())
	switch {
	case !app.Addr().IsLoopback() || in.Network != "" || in.Outside != nil:
		return nil, errNotLoopback
	case !caller.IsValid() || caller.Is4() != app.Addr().Is4():
		return nil, fmt.Errorf("cannot preserve the caller's address %s on a connection to %s: set the service's address to a loopback address of the same IP family", caller, app)
	}

	return d.DialFrom(ctx, Source{shown: caller, app: app, Swapped: !caller.IsLoopback() && caller != from.Local})
}

// DialFrom connects to an application on this host. The connection implements sock.Duplex.
func (d *Dialer) DialFrom(ctx context.Context, source Source) (net.Conn, error) {
	connect := (*dial.Dialer).From
	if source.Swapped {
		connect = (*dial.Dialer).AsCaller
	}

	tc, err := connect(d.TCP, ctx, source.shown, source.entrance())
	switch {
	case err == nil:
		return tc, nil
	case source.Swapped:
		return nil, fmt.Errorf("cannot connect to %s as %s (check that the application is listening and that traffic capture is on): %w", source.app, source.shown, err)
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
	dialed *dialedPort // nil unless the adoption preserves dialed addresses
	build  func(Source) httppool.Pools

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
			return d.DialFrom(ctx, source)
		})
	}

	return &CallerPools{stagedPort: port, build: build, bySource: map[Source]*list.Element{}}
}

// Source chooses the addresses for a call. designated is set if the caller may relay its clients' addresses.
func (p *CallerPools) Source(from Origin, designated bool) Source {
	if p.dialed != nil {
		if source, ok := p.dialed.source(from, designated); ok {
			return source
		}
	}

	return p.stagedPort.Source(from, designated)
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
// which callers can't influence. See proxy/dial/DESIGN.md. The zero value is ready to use.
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
