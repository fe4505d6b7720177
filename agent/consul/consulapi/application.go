package consulapi

import (
	"cmp"
	"maps"
	"slices"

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

	return cmp.Or(i.applicationRef(), i.Ref())
}

// relistApplications lists the instances of the changed nodes under the names that their records now allow. m.mu must be held.
func (m *mirror) relistApplications(changed batch, index uint64) {
	var affected []*instance
	if changed.reset {
		affected = slices.Collect(maps.Values(m.listed))
	} else {
		for name := range changed.items {
			affected = append(affected, m.members(nodeTopic(name))...)
		}
	}

	for _, i := range affected {
		if m.asListed(i.item.Name).application != i.application {
			m.relist(i.item.Name, index)
		}
	}
}

// connectQuery makes a handler select instances by the name that they serve in the mesh.
func connectQuery(h handler) handler {
	return func(c *call) (any, error) {
		c.selects = topicConnect
		return h(c)
	}
}
