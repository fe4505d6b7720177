package proxyhost

import (
	"cmp"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// announcement is what callers may be told about an instance, given the last plan that was sent to the proxy.
type announcement struct {
	// ports is nil if no plan has had the instance. Registering them keeps callers from using a new name, protocol or role before the
	// proxy accepts it.
	ports *plannedPorts
	// serves is set if the instance has ports, and waitingSince is zero once it is ready.
	//
	// Callers are kept away from a new instance until the proxy has everything it needs to accept their calls. Without the intentions,
	// the proxy would deny the calls, and without the certificate or the port it would refuse the connections, which ejects the
	// instance and counts against it in a rollout.
	serves       bool
	waitingSince time.Time
}

// plannedPorts are the ports of an instance in the last plan.
type plannedPorts struct {
	port     uint16
	ports    []catalog.DefinitionPort
	protocol catalog.Protocol
	upgrade  bool
	alias    string
	role     plannedRole
}

// plannedRole is the role of an instance in the last plan, which determines the server names of its ports.
type plannedRole struct {
	name     string
	enforced bool
}

// canServe reports whether the servers have sent everything that a service needs to accept calls.
func (m *Manager) canServe(d catalog.Definition, seen *view.Snapshot) bool {
	return m.cfg.HasCertificate(d) && seen.Has(view.Intentions(d.Ref()))
}

// arriving returns the announcements that may differ after the next plan, by instance. An instance becomes ready only once, and after
// startTimeout at the latest, at which point its callers get an error with the reason. Call it before the certificates are sent to the proxy.
func (p *planner) arriving(services *source.Snapshot) (next map[string]announcement, waits bool) {
	seen, now := p.inputs.View, time.Now()

	for service := range seen.TouchedServices(cmp.Or(p.announcedView, seen)) {
		for _, s := range services.Instances(service) {
			p.unannounced[source.Key(s.Definition)] = true
		}
	}

	p.announcedView = seen
	next = make(map[string]announcement, len(p.unannounced))

	for key := range p.unannounced {
		s, defined := services.Service(key)
		if !defined {
			next[key] = announcement{}
			continue
		}

		d, before := s.Definition, p.m.announced[key] // only this goroutine writes it
		role := plannedRole{d.Meta[catalog.MetaRole], plan.EnforcesRole(d, seen)}
		a := announcement{
			ports:  &plannedPorts{d.Port, d.Ports, d.Protocol, d.Upgrade, plan.Alias(d, seen), role},
			serves: source.HasPorts(&d), waitingSince: before.waitingSince,
		}

		if !before.serves {
			a.waitingSince = now
		}

		if !a.serves || now.Sub(a.waitingSince) > startTimeout || p.m.canServe(d, seen) {
			a.waitingSince = time.Time{}
		}

		next[key], waits = a, waits || !a.waitingSince.IsZero()
	}

	return next, waits
}

// announce publishes the result of arriving. Call it after the plan has been sent to the proxy.
func (p *planner) announce(next map[string]announcement) {
	m := p.m

	m.mu.Lock()
	defer m.mu.Unlock()

	if m.announced == nil {
		m.announced = map[string]announcement{}
	}

	for key, a := range next {
		before := m.announced[key]

		if m.state.Refused != "" {
			a.ports = before.ports.withRoleOf(a.ports)
		} else if a.waitingSince.IsZero() {
			delete(p.unannounced, key)
		}

		if reflect.DeepEqual(a, before) {
			continue
		}

		m.announced[key], m.reannounced[key] = a, true
		m.announcedChange.Announce()

		if a == (announcement{}) {
			delete(m.announced, key)
		}
	}
}

// withRoleOf returns the ports to announce while the proxy keeps its previous plan. Callers must still learn of a demotion. Both may be nil.
func (ports *plannedPorts) withRoleOf(planned *plannedPorts) *plannedPorts {
	if ports == nil {
		return nil
	}

	kept := *ports
	kept.role = cmp.Or(planned, &plannedPorts{}).role

	return &kept
}

// Announced returns a channel that is closed when TakeAnnounced has something new.
func (m *Manager) Announced() <-chan struct{} { return m.announcedChange.Next() }

// TakeAnnounced returns the instances, by source.Key, for which AnnouncedHealth or AnnouncedPorts may have changed since the previous
// call, although their arguments haven't.
func (m *Manager) TakeAnnounced() map[string]bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	changed := m.reannounced
	m.reannounced = map[string]bool{}

	return changed
}

// AnnouncedPorts returns a service with the ports and the role to register, which come from the last plan.
func (m *Manager) AnnouncedPorts(s source.Service) source.Service {
	d := &s.Definition

	m.mu.Lock()
	p := m.announced[source.Key(*d)].ports
	m.mu.Unlock()

	if p == nil {
		seen := m.cfg.View.Snapshot()
		s.Alias, s.EnforcesRole = plan.Alias(*d, seen), plan.EnforcesRole(*d, seen)

		return s
	}

	d.Port, d.Ports, d.Protocol, d.Upgrade, s.Alias = p.port, p.ports, p.protocol, p.upgrade, p.alias
	*d, s.EnforcesRole = d.WithRole(p.role.name), p.role.enforced

	return s
}

// AnnouncedHealth returns the status to register for an instance whose checks report status. It is
// unknown until the proxy can take calls for the instance.
func (m *Manager) AnnouncedHealth(d catalog.Definition, status catalog.InstanceStatus) catalog.InstanceStatus {
	if status.Health == catalog.HealthCritical || !source.HasPorts(&d) {
		return status
	}
	m.mu.Lock()
	a, restarted := m.announced[source.Key(d)], m.announced == nil
	m.mu.Unlock()
	// After an agent restart, the proxy still has the state that was saved on disk.
	if a.serves && a.waitingSince.IsZero() || restarted && m.canServe(d, m.cfg.View.Snapshot()) {
		return status
	}
	status.Health = catalog.HealthUnknown
	status.Checks = append(status.Checks, catalog.CheckState{
		Name: "mesh-proxy", Health: catalog.HealthUnknown, Since: cmp.Or(a.waitingSince, time.Now()).Truncate(time.Second),
		Output: "waiting for this service's certificate and intentions",
	})
	return status
}

// CanCall reports whether the servers have sent everything that a service needs to call its upstreams.
func (m *Manager) CanCall(d catalog.Definition, seen *view.Snapshot) bool {
	return m.cfg.HasCertificate(d) &&
		!slices.ContainsFunc(d.Upstreams, func(u catalog.Upstream) bool { return !seen.Has(view.UpstreamOf(d.Ref(), u)) })
}
