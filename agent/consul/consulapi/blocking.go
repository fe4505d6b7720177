package consulapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"strconv"
	"sync"
	"time"
)

// Consul's default and maximum wait for a blocking query.
const defaultWait, maxWait = 5 * time.Minute, 10 * time.Minute

// clock generates strictly increasing indexes from the Unix time in milliseconds, so they keep
// increasing across agent restarts and server restores.
type clock struct {
	mu   sync.Mutex
	last uint64
}

func (c *clock) next() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = max(c.last+1, uint64(time.Now().UnixMilli()))
	return c.last
}

// blocking returns the client's index, and a context that is done when the client's wait time expires.
func (c *call) blocking() (after uint64, wait context.Context, cancel context.CancelFunc, err error) {
	if after, err = strconv.ParseUint(cmp.Or(c.query.Get("index"), "0"), 10, 64); err != nil {
		return 0, nil, nil, fail(http.StatusBadRequest, "Invalid index")
	}
	d, err := time.ParseDuration(cmp.Or(c.query.Get("wait"), "0"))
	if err != nil {
		return 0, nil, nil, fail(http.StatusBadRequest, "Invalid wait time")
	}
	if d = min(d, maxWait); d <= 0 {
		d = defaultWait
	}
	// Add up to a sixteenth as jitter, so that clients that started together drift apart.
	wait, cancel = context.WithTimeout(c.Context(), d+rand.N(d/16+1)) //nolint:gosec // spreads load
	return after, wait, cancel, nil
}

// stamp sets the response headers of a read. lost is the time since which the data may be stale.
func (c *call) stamp(index uint64, lost time.Time) {
	h, age := c.out.Header(), time.Duration(0)
	if !lost.IsZero() {
		age = time.Since(lost)
	}
	h.Set("X-Consul-Index", strconv.FormatUint(index, 10))
	h.Set("X-Consul-KnownLeader", strconv.FormatBool(lost.IsZero()))
	h.Set("X-Consul-LastContact", strconv.FormatInt(age.Milliseconds(), 10))
	if c.query.Has("cached") {
		h.Set("X-Cache", "HIT")
		h.Set("Age", strconv.Itoa(int(age.Seconds())))
	}
}

// tolerance returns how stale a response the client accepts while no server is reachable.
func (c *call) tolerance() (time.Duration, error) {
	text := "0"
	if c.query.Has("stale") || c.query.Has("cached") {
		text = "87600h"
	}
	d, err := time.ParseDuration(cmp.Or(c.query.Get("max_stale"), text))
	if err != nil {
		return 0, fail(http.StatusBadRequest, "Invalid max_stale value %q", c.query.Get("max_stale"))
	}
	return d, nil
}

// A reading is a response rendered from a mirror.
type reading struct {
	// index is reported to the client, and changed is the index of the topic's last change.
	index, changed uint64
	body           json.RawMessage
	lost           time.Time
}

// read responds from the caller's mirror: immediately if the mirror's index is greater than the
// client's, and otherwise when the response changes or the wait expires.
func (s *Server) read(c *call, render func(listing) any) (any, error) {
	if c.datacenter != "" {
		return s.datacenters.read(c, render)
	}
	after, wait, cancel, err := c.blocking()
	if err != nil {
		return nil, err
	}
	defer cancel()
	tolerance, err := c.tolerance()
	if err != nil {
		return nil, err
	}
	m, err := s.mirrorOf(c)
	if err == nil && c.query.Has("consistent") {
		err = m.catchUpWithHost(c.Context(), c.service())
	}
	if err != nil {
		return nil, err
	}
	t := c.topic()
	changed, unsubscribe := m.waiters.subscribe(t)
	defer unsubscribe()
	var last reading
	var giveUp <-chan time.Time
	for {
		over := wait.Done()
		now, err := s.look(c, m, t, last, tolerance, render)
		switch {
		case err != nil: // the agent may just be moving to another server
			if over = nil; giveUp == nil {
				giveUp = time.After(timeout)
			}
		case wait.Err() != nil, last.body == nil && now.index > after, last.body != nil && !bytes.Equal(now.body, last.body):
			c.stamp(now.index, now.lost)
			return now.body, m.cause()
		default:
			last, giveUp = now, nil
		}
		select {
		case <-changed:
		case <-over:
		case <-giveUp:
			return nil, err
		case <-m.ended:
			return nil, m.cause()
		case <-c.Context().Done():
			return nil, c.Context().Err()
		}
	}
}

// look returns the current response about a topic. It renders a new one only if the topic has changed since last.
func (s *Server) look(c *call, m *mirror, t topic, last reading, tolerance time.Duration, render func(listing) any) (reading, error) {
	m.mu.RLock()
	now := reading{index: m.indexOf(t), changed: m.indexOf(t), body: last.body}
	if t.kind == topicTags {
		now.index = m.index // Spring Cloud refreshes the instances of all services when this index advances
	}
	var err error
	if w := m.watch; w.err != nil {
		now.lost = w.lost
		if !w.loaded || time.Since(w.lost) >= tolerance {
			err = w.err
		}
	}
	if m.withheld[t.name] {
		err = errWithheld
	}
	if err != nil || now.changed == last.changed {
		m.mu.RUnlock()
		return now, err
	}
	l := m.list(c, t, s.host.Node)
	m.mu.RUnlock()
	l.datacenter = cmp.Or(c.datacenter, s.cfg.Datacenter)
	near := c.query.Get("near")
	if c.datacenter == "" { // a node in another datacenter can have this host's name
		l.viewer = s.host.viewer(c)
		if near == "_agent" {
			near = s.host.Node
		}
	}
	if near != "" {
		l.putFirst(near)
	}
	now.body, err = json.Marshal(render(l))
	return now, err
}
