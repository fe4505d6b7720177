package dataplane

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// firstUseTimeout is how long a caller waits while the agent subscribes to its destination.
	firstUseTimeout = 5 * time.Second
	// maxAgentQueries limits concurrent agent queries per listener. Other callers wait.
	maxAgentQueries = 4
	// touchInterval is how often the agent is notified that a destination is still in use.
	touchInterval = 10 * time.Minute
	// httpPort selects a service's default port, unless an instance uses that port number.
	httpPort = 80
)

var (
	errNoListener     = errors.New("the listener was removed from the proxy configuration")
	errNoPort         = errors.New("the service has several ports, but none with this number")
	errNoSelection    = errors.New("the service has no subset, role or instance with this name")
	errResolveTimeout = errors.New("timed out waiting for the servers to resolve the destination")
)

// target is what a caller requests: either a service and port number, or an address.
type target struct {
	service  catalog.Name
	selector string // a subset or an instance of service; empty for the whole service
	peer     string // the peer mesh that has service; empty for this mesh
	port     uint16
	address  netip.AddrPort
}

// anyPort returns the target without the number of its port.
func (t target) anyPort() target {
	return target{service: t.service, selector: t.selector, peer: t.peer, address: netip.AddrPortFrom(t.address.Addr(), proxy.AnyPort)}
}

// directory holds the destinations of a listener whose callers choose their own.
type directory struct {
	source spiffe.ID
	via    netip.Addr
	egress proxy.CapturedEgress
	guard  *guard // nil admits every process
	// routes maps targets to keys of snapshot.upstreams. An empty key means that the service is known but has no such port.
	routes      map[target]string
	adopted     map[netip.AddrPort]bool  // see proxy.Destination.Adopted
	lastTouched map[string]*atomic.Int64 // by such a key, in unix seconds
	querySlots  chan struct{}            // semaphore for agent queries in progress

	floating map[netip.AddrPort]*floatingAddress // the adopted addresses that can move
}

func (d *directory) find(t target) (key string, known bool) {
	if key, known = d.routes[t]; !known {
		key, known = d.routes[t.anyPort()]
	}
	return key, known
}

// has reports whether the directory has a service, in which case it also has all of the service's selectors.
func (d *directory) has(service catalog.Name) bool {
	_, known := d.routes[target{service: service}]
	return known
}

// namedTarget returns the target for a mesh name.
func namedTarget(t egress.Target) target {
	service, selector := t.Selection()
	return target{service: service, selector: selector, peer: t.Peer(), port: t.Port}
}

func (d *directory) add(t target, ports []uint16, key string) {
	for _, port := range ports {
		if t.address.IsValid() {
			t.address = netip.AddrPortFrom(t.address.Addr(), port)
		} else {
			t.port = port
		}
		d.routes[t] = key
	}
}

// directory indexes the destinations of a listener. Their routes are separate units.
func (c *compiler) directory(l proxy.Listener) error {
	before := cmp.Or(c.before.directories[l.Name], &directory{querySlots: make(chan struct{}, maxAgentQueries)})
	d := &directory{source: l.Source, via: l.Via, egress: l.Egress, routes: map[target]string{}, lastTouched: map[string]*atomic.Int64{}, querySlots: before.querySlots}
	d.adopted = adoptedAddresses(l)
	c.use(destinationsInput{})
	if l.Guarded() {
		d.guard = c.plane.guards.newGuard(l.Workloads)
	}
	for _, to := range l.Destinations {
		cluster := c.s.clusterSpec(to.Cluster)
		if cluster == nil {
			return fmt.Errorf("listener %s: unknown cluster %s", l.Name, to.Cluster)
		}
		if to.Group != "" { // see floatingAddresses
			c.use(clusterInput(to.Cluster))
		}
		key := destinationKey(l.Name, to.Cluster)
		d.lastTouched[key] = cmp.Or(before.lastTouched[key], &atomic.Int64{})
		var names []target
		for _, address := range to.Addresses {
			names = append(names, target{address: netip.AddrPortFrom(address, proxy.AnyPort)})
		}
		named := !to.Instance || to.Selector != "" || to.Peer != ""
		if named {
			names = append(names, target{service: flow.Service(cluster.Service), selector: to.Selector, peer: to.Peer})
		}
		for _, t := range names {
			if _, known := d.routes[t]; !known && named {
				d.routes[t] = ""
			}
			d.add(t, to.Ports, key)
		}
	}
	d.floating = floatingAddresses(l, c.s)
	c.s.directories[l.Name] = d
	return nil
}

func adoptedAddresses(l proxy.Listener) map[netip.AddrPort]bool {
	adopted := map[netip.AddrPort]bool{}

	for _, to := range l.Destinations {
		if !to.Adopted {
			continue
		}

		for _, address := range to.Addresses {
			for _, port := range to.Ports {
				adopted[netip.AddrPortFrom(address, port)] = true
			}
		}
	}

	return adopted
}

// onDemand asks the agent for destinations that the plan doesn't have yet, and holds their callers until it does.
type onDemand struct {
	plan  *activePlan
	want  func(context.Context, proxy.Want) error // see Config.Want
	tasks *sync.WaitGroup
}

// await returns the snapshot.upstreams key for the route from a listener to a target. On first use of a destination, it notifies the
// agent and blocks for up to firstUseTimeout until a plan includes it. Its errors are safe to show to the caller.
func (o *onDemand) await(ctx context.Context, listener string, t target) (string, error) {
	if !t.address.IsValid() {
		t.port = cmp.Or(t.port, httpPort)
	}
	s := o.plan.current()
	if d := s.directories[listener]; d != nil && s.leaves[d.source] != nil {
		if key, _ := d.find(t); key != "" {
			o.keepCached(ctx, d, key, t)
			return key, nil
		}
	}
	return o.awaitFirst(ctx, listener, t)
}

func (o *onDemand) awaitFirst(ctx context.Context, listener string, t target) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, firstUseTimeout)
	defer cancel()
	for asked := false; ; {
		s := o.plan.current()
		d := s.directories[listener]
		if d == nil {
			return "", errNoListener
		}
		var slot chan<- struct{}
		switch key, known := d.find(t); {
		case known && key == "":
			return "", errNoPort
		case !known && t.selector != "" && d.has(t.service):
			return "", errNoSelection
		case known && (s.leaves[d.source] != nil || ctx.Err() != nil): // a workload may start before its certificate arrives
			return key, nil
		case ctx.Err() != nil || o.want == nil:
			return "", errResolveTimeout
		case !known && !asked:
			slot = d.querySlots
		}
		select {
		case slot <- struct{}{}:
			err := o.want(ctx, d.want(t))
			if <-d.querySlots; err != nil {
				return "", err
			}
			asked = true
		case <-s.replaced:
		case <-ctx.Done():
		}
	}
}

func (d *directory) want(t target) proxy.Want {
	return proxy.Want{Source: flow.Service(d.source), Service: t.service, Address: t.address, Peer: t.peer}
}

// keepCached keeps the agent from evicting a destination in favor of new ones. It does not block.
func (o *onDemand) keepCached(ctx context.Context, d *directory, key string, t target) {
	at, now := d.lastTouched[key], time.Now().Unix()
	if last := at.Load(); o.want == nil || now-last < int64(touchInterval/time.Second) || !at.CompareAndSwap(last, now) {
		return
	}
	want := d.want(t)
	o.tasks.Go(func() {
		ctx, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_ = o.want(ctx, want) // if the agent evicts it, the next use requests it again
	})
}
