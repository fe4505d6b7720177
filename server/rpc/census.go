package rpc

import (
	"bytes"
	"context"
	"encoding/json"
	"maps"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

const (
	// censusInterval is how often the servers add up who calls each service.
	censusInterval = 5 * time.Second
	// censusLife is how long one count answers all servers. It ends before this server asks again.
	censusLife  = censusInterval - time.Second
	itemCallers = "callers"
)

// A Census counts the callers of each service. It is not stored.
type Census map[catalog.Name]Callers

// Callers are those of one service.
type Callers struct {
	Nodes int `json:"nodes"`
	// Zones counts each service on each node, by zone: each has its own retry budget.
	Zones map[string]int `json:"zones"`
}

func (c Census) add(service catalog.Name, more Callers) {
	sum := Callers{Nodes: c[service].Nodes + more.Nodes, Zones: map[string]int{}}
	maps.Copy(sum.Zones, c[service].Zones)
	for zone, n := range more.Zones {
		sum.Zones[zone] += n
	}
	c[service] = sum
}

// sharedCensus is a server's last count. Each one walks all subscriptions, and commits wait for it.
type sharedCensus struct {
	mu     sync.Mutex
	taken  time.Time
	census Census
}

// get returns a count that nobody may change.
func (c *sharedCensus) get(t *topics) Census {
	c.mu.Lock()
	defer c.mu.Unlock()
	if now := time.Now(); now.Sub(c.taken) >= censusLife {
		c.taken, c.census = now, t.count()
	}
	return c.census
}

// count returns the callers whose agents are connected to this server.
func (t *topics) count() Census {
	type caller struct {
		node   string
		source catalog.Name
	}
	t.mu.RLock()
	defer t.mu.RUnlock()
	census, zones, seen := Census{}, map[string]string{}, map[caller]bool{}
	for node := range t.streams {
		for _, rec := range t.snapshot.InstancesOn(node) {
			zones[node] = rec.Value.Zone
			break
		}
	}
	for service, set := range t.endpoints {
		clear(seen)
		nodes, byZone := map[string]bool{}, map[string]int{}
		for sub := range set.subs {
			if c := (caller{sub.stream.caller.node, sub.source}); sub.open.Load() && sub.calls() && !seen[c] {
				seen[c], nodes[c.node] = true, true
				byZone[zones[c.node]]++
			}
		}
		census[service] = Callers{Nodes: len(nodes), Zones: byZone}
	}
	return census
}

// takeCensus keeps the callers of all servers counted, until ctx ends.
func (s *Server) takeCensus(ctx context.Context) error {
	tick := time.NewTicker(censusInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
		fleet, sum := s.AskFleet(ctx, FleetRequest{Census: true}), Census{}
		if len(fleet.Unasked) > 0 {
			continue // too few callers would give each too much
		}
		for _, reply := range fleet.Replies {
			for service, callers := range reply.Census {
				sum.add(service, callers)
			}
		}
		s.topics.setCensus(sum)
	}
}

func (t *topics) setCensus(c Census) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.census = c
	for service, set := range t.endpoints {
		raw := t.callersItem(service)
		if shown := set.get(itemCallers); (shown == nil || !bytes.Equal(shown.json, raw)) && set.sync(itemCallers, raw, t.revision(), raw != nil, t.revision()) {
			set.mark()
		}
	}
}

// callersItem is nil where a caller would learn nothing from it. mu is held.
func (t *topics) callersItem(service catalog.Name) []byte {
	c := traffic.CountCallers(t.census[service].Zones)
	raw, err := json.Marshal(c)
	if err != nil || c.Count < 2 && len(c.Zones) == 0 {
		return nil
	}
	return raw
}

// CountCallers returns how many nodes called a service a few seconds ago.
func (s *Server) CountCallers(service catalog.Name) int {
	s.topics.mu.RLock()
	defer s.topics.mu.RUnlock()
	return s.topics.census[service].Nodes
}
