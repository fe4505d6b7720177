package appdial

import (
	"container/list"
	"context"
	"net"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/internal/httppool"
)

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
