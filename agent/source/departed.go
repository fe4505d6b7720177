package source

import (
	"cmp"
	"slices"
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

// departed returns the services that have left this host, oldest first, after an update from one snapshot's Services to the next's.
func departed(before, next *Snapshot, now time.Time) (all []Departed) {
	all = slices.Clone(before.Departed)
	serves := func(s Service) bool { return HasPorts(&s.Definition) }

	for old, s := range Diff(before.Services, next.Services) {
		service := cmp.Or(s, old).Definition.Ref()
		same := func(d Departed) bool { return d.Service == service }

		switch {
		case s != nil && serves(*s):
			all = slices.DeleteFunc(all, same)
		case old != nil && serves(*old) && !slices.ContainsFunc(next.Instances(service.String()), serves) && !slices.ContainsFunc(all, same):
			all = append(all, Departed{Service: service, Until: now.Add(proxy.LingerTime).Round(0)})
		}
	}

	all = slices.DeleteFunc(all, func(d Departed) bool { return !now.Before(d.Until) })
	if len(all) == 0 {
		return nil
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
