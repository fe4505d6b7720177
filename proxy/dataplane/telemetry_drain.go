package dataplane

import (
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

// emitSessions responds to a flow.Sessions query.
func (t *connTable) emitSessions(filter *flow.Filter, emit func(flow.Answer) error) error {
	groups := map[flow.Record]flow.Record{}
	for _, c := range t.live.all() {
		key, count, since := c.inboundSessions()
		if count == 0 || !filter.Between(key.Source, key.Destination) {
			continue
		}
		group, found := groups[key]
		if !found {
			group = key
		}
		if group.Calls += count; !found || since.Before(group.Time) {
			group.Time = since.UTC()
		}
		groups[key] = group
	}
	for chunk := range slices.Chunk(slices.Collect(maps.Values(groups)), flow.MaxRecords) {
		if err := emit(flow.Answer{Records: chunk}); err != nil {
			return err
		}
	}
	return emit(flow.Answer{Caught: true})
}

// inboundSessions returns what a connection from another proxy is carrying: one TCP session or UDP link, or its requests in progress. An
// idle HTTP connection carries nothing. key identifies the caller and the port.
func (c *connection) inboundSessions() (key flow.Record, count uint64, since time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.fromMeshLocked() {
		return key, 0, since
	}
	in := c.inbound
	key = flow.Record{
		Kind: flow.TCP, Direction: flow.Inbound, Verdict: flow.Passed, Opened: true,
		Source: c.source, Destination: in.Service, Endpoint: in.InstanceID(), Port: in.Port,
	}
	if _, udp := c.http.(*datagramLink); udp || c.usage.Open.Load() {
		return key, 1, c.started
	}
	for r := c.requests; r != nil; r = r.after {
		if r.passed.Load() && !r.refused {
			count, since = count+1, r.ex.Record.Start // the oldest request is last
		}
	}
	return key, count, since
}
