package consulapi

import (
	"maps"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// In Consul, a sidecar can serve a name other than its application's. The mesh has one instance for both, under the
// sidecar's destination. Connect queries find it by that name, and all other queries by the application's.

// applicationRef returns the name under which an instance asks to be listed, or the zero name if that is its own. A
// Nomad job can't ask for one, because the name may belong to another tenant.
func (i *instance) applicationRef() catalog.Name {
	name := i.Meta[consul.MetaApplication]
	if name == "" || i.Tenancy != (catalog.Tenancy{}) {
		return catalog.Name{}
	}

	return catalog.Name{Namespace: i.Ref().Namespace, Name: consul.Label(name)}
}

// asApplication returns the instance under its application's name, provided that its node may run that service.
// m.mu must be held.
func (m *mirror) asApplication(i *instance) *instance {
	ref := i.applicationRef()
	if ref.IsZero() || !(catalog.Node{Services: m.records[i.Node].Services}).MayRun(ref) {
		return i
	}

	renamed := *i
	renamed.application = i.Meta[consul.MetaApplication]

	return &renamed
}

// listedRef returns the service under which queries other than Connect's find the instance.
func (i *instance) listedRef() catalog.Name {
	if i.application == "" {
		return i.Ref()
	}

	return i.applicationRef()
}

// selectServices is like withAgent, but applies the applications' names. m.mu must be held.
func (m *mirror) selectServices(name catalog.Name, connect bool) map[catalog.Name]*service {
	services := m.withAgent(name)
	if len(m.applications) == 0 {
		return services
	}

	services = maps.Clone(services)

	for i := range m.applications {
		if _, included := services[i.Ref()]; !included && !connect && i.applicationRef() == name {
			maps.Copy(services, m.visible(i.Ref()))
		}
	}

	selected := map[catalog.Name]*service{}

	for ref, s := range services {
		for key, i := range s.instances {
			i = m.asApplication(i)

			listed := ref
			if !connect && i.application != "" {
				listed = i.applicationRef()
			}

			if !name.IsZero() && listed != name {
				continue
			}

			if selected[listed] == nil {
				selected[listed] = &service{instances: map[string]*instance{}}
			}

			selected[listed].instances[key] = i
		}
	}

	return selected
}

// touchApplication wakes the queries for the name of an instance's application, if it has one. m.mu must be held.
func (m *mirror) touchApplication(i *instance, index uint64) {
	ref := i.applicationRef()
	if ref.IsZero() {
		return
	}

	if s := m.services[ref]; s != nil {
		s.index = index
	} else {
		m.gone = index
	}

	m.signal(ref).Announce()
}

// touchApplicationsOn wakes the queries for instances whose listing depends on the changed nodes. m.mu must be held.
func (m *mirror) touchApplicationsOn(changed batch) {
	for i := range m.applications {
		if _, onChanged := changed.items[i.Node]; onChanged || changed.reset {
			m.tagsIndex = m.clock.next()
			m.touch(i.Ref(), m.tagsIndex)
			m.touchApplication(i, m.tagsIndex)
			m.any.Announce()
		}
	}
}

// connectQuery makes a handler select instances by the name that they serve in the mesh.
func connectQuery(h handler) handler {
	return func(c *call) (any, error) {
		c.connect = true
		return h(c)
	}
}
