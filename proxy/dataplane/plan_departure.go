package dataplane

import (
	"cmp"
	"time"

	"github.com/meshd/meshd/internal/readiness"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/filterchain"
	"github.com/meshd/meshd/proxy/internal/appdial"
)

// lateCallWindow is how long a removed port still accepts calls, because its callers learn of the removal after its own host does.
// It is short, because an unrelated process could take over the application's port.
const lateCallWindow = 3 * time.Second

// departure is a port that has left the plan, and whose connections may still be open. It lasts only while the plan has the
// service's policy, so the connections are never checked against outdated intentions. Plane.mu guards it.
type departure struct {
	route   *inboundRoute // has the policy of the snapshot that it belongs to
	since   time.Time
	accepts bool      // the route is still in snapshot.inbounds
	used    time.Time // the last review that found a connection
	over    bool      // the next snapshot drops it
}

// compileDepartures carries over the ports that this plan or an earlier one has removed. Call it after the plan's own inbounds. removed
// may also have those that only changed.
func (c *compiler) compileDepartures(removed []*proxy.Inbound) {
	s, before := c.s, c.before
	s.departures = map[string]*departure{}
	for name, d := range before.departures {
		if s.inbounds[name] == nil && !d.over {
			s.departures[name] = new(*d)
		}
	}
	for _, in := range removed {
		if s.inbounds[in.ServerName] == nil && in.Role == nil && !readiness.IsProbe(in.ServerName) { // roles and readiness end at once
			s.departures[in.ServerName] = &departure{route: before.inbounds[in.ServerName], since: time.Now(), accepts: true}
		}
	}
	for name, d := range s.departures {
		policy, enforced := s.policies[d.route.destination]
		if !enforced {
			delete(s.departures, name)
			continue
		}
		c.enterService(d.route.destination)
		in := *d.route
		in.policy, in.leaf, in.admission, in.limits = policy.compiled, cmp.Or(s.leaves[in.Service], in.leaf), nil, nil
		d.route = &in
		if renamed := c.renamedPort(&in); renamed != nil {
			if in.Port = renamed.Port; d.accepts {
				c.addInbound(name, renamed)
			}
			continue
		}
		if d.accepts = d.accepts && s.canServeLate(before, &in); d.accepts {
			in.app = c.compileApp(in.Inbound, appdial.SeedNames(in.Inbound))
			in.localhost = c.compileLocalhost(in.Inbound)
			c.addInbound(name, &in)
		}
	}
}

// canServeLate reports whether a removed port can still take a call with all of its checks. If not, the call is rejected as
// undelivered, and the caller retries it on another instance.
func (s *snapshot) canServeLate(before *snapshot, in *inboundRoute) bool {
	// The plan may no longer have the egress rules, or a route to the authorizer or the rate limit service.
	if in.Egress || in.traffic.RateLimitService != nil || !s.policy(in.destination).spec.Admission.For(in.Port).IsZero() {
		return false
	}
	for i := range s.config.Inbounds {
		if other := &s.config.Inbounds[i]; other.Local == in.Local && other.Network == in.Network && other.Service != in.Service && before.inbounds[other.ServerName] == nil {
			return false // the address now belongs to a service with other intentions
		}
	}
	return true
}

// attachDepartures gives removed ports what a review of their sessions needs, and keeps the sessions' filters running. Call it
// before attachFilters.
func (s *snapshot) attachDepartures(filters *filterchain.Set) {
	for _, d := range s.departures {
		in := d.route
		if in.Egress {
			in.egressHosts = s.egressHosts
		}
		spec := s.policy(in.destination).spec.Admission.For(in.Port)
		if spec.IsZero() {
			continue
		}
		in.admission = &admission{filters: filters.Chain(in.destination, spec.Filters)}
		if spec.ExtAuthz != nil {
			in.admission.authorizer = &authorizer{} // never called, because the port accepts no more requests
		}
	}
}

// ageDepartures ends the late calls to removed ports after window, and drops the ports in which the review at now found no
// connection. It reports whether the snapshot must be recompiled for that.
func (s *snapshot) ageDepartures(now time.Time, window time.Duration) (changed bool) {
	for _, d := range s.departures {
		switch age := now.Sub(d.since); {
		case d.accepts && age >= window:
			d.accepts, changed = false, true
		case !d.accepts && age > leaveGrace && !d.used.Equal(now):
			d.over, changed = true, true
		}
	}
	return changed
}

// survivesRemoval reports whether an inbound connection stays open although its port is no longer in the plan, and updates
// c.inbound to the policy that applies to it. name is the port's server name. c.mu must be held.
func (c *connection) survivesRemoval(now time.Time, s *snapshot, name string) bool {
	if c.left.IsZero() {
		if c.left = now; c.isHTTP {
			retire(c.http)
		}
	}
	if d := s.departures[name]; d != nil {
		c.inbound, d.used = d.route, now
		return now.Sub(d.since) < proxy.LingerTime
	}
	// The connection has outlived its port, but a new deny must still reach it.
	if known, ok := s.policies[c.inbound.destination]; ok && known.compiled != c.inbound.policy {
		in := *c.inbound
		in.policy = known.compiled
		c.inbound = &in
	}
	return c.isHTTP && now.Sub(c.left) < leaveGrace
}
