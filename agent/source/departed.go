package source

import (
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// maxDeparted limits the departed services of a host, because each one costs a subscription. The oldest ones are dropped first.
const maxDeparted = 256

// Departed is a service that recently lost its last port on this host. The proxy may still have connections to it, so the host
// keeps following its intentions.
type Departed struct {
	Service catalog.Name `json:"service"`
	Until   time.Time    `json:"until"`
}

// departed returns the services that have left this host, oldest first, after an update from the previous snapshot to definitions.
func departed(before *Snapshot, definitions []catalog.Definition, now time.Time) (all []Departed) {
	skip := make(map[catalog.Name]bool, len(definitions))
	for i := range definitions {
		if d := &definitions[i]; HasPorts(d) {
			skip[d.Ref()] = true
		}
	}
	for _, d := range before.Departed {
		if !skip[d.Service] && now.Before(d.Until) {
			all = append(all, d)
		}
	}
	for i := range before.Definitions {
		if d := &before.Definitions[i]; !skip[d.Ref()] && HasPorts(d) {
			skip[d.Ref()] = true
			all = append(all, Departed{Service: d.Ref(), Until: now.Add(proxy.LingerTime).Round(0)})
		}
	}
	return all[max(len(all)-maxDeparted, 0):]
}

// DepartedServices returns the names of the departed services.
func (s *Snapshot) DepartedServices() (names []catalog.Name) {
	for _, d := range s.Departed {
		names = append(names, d.Service)
	}
	return names
}
