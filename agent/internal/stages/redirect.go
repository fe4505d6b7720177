package stages

import (
	"encoding/json"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

const (
	// reopenTimeout is how long a withdrawn address stays redirected while its port is still closed. The destination's host reports
	// that, so it must not be able to hold the address forever.
	reopenTimeout = 30 * time.Second
	// releaseDelay lets the proxy accept the last redirected connections before it asks HTTP clients to reconnect.
	releaseDelay = time.Second
	// retention is how long the proxy keeps a withdrawn address for idle HTTP connections. TCP sessions don't need it.
	retention = time.Hour
)

// Redirect is the state of one adopted address.
type Redirect struct {
	plan.AdoptedAddress

	// Captured are the callers that the kernel redirects. They are all in Meshed.
	Captured plan.Callers `json:"captured"`
	// Prepared are the services that subscribe to the target without waiting for a call.
	Prepared []catalog.Name `json:"prepared,omitempty"`

	// These are the deadlines for reopenTimeout, releaseDelay and retention.
	ReopenBy  time.Time `json:"reopen_by,omitzero"`
	ReleaseAt time.Time `json:"release_at,omitzero"`
	ForgetAt  time.Time `json:"forget_at,omitzero"`
}

// announced is an address in the view.Adopted topic.
type announced struct {
	catalog.AdoptedAddress

	Enforced bool `json:"enforced"`
	// Absent is set if the servers can't confirm that root has accepted the port.
	Absent bool `json:"absent"`
	// Floating is set if the adoption records that the address floats.
	Floating bool `json:"floating"`

	service  catalog.Name
	disputed bool
}

// readAnnounced parses the view.Adopted topic.
func readAnnounced(seen *view.Snapshot) (all map[netip.AddrPort]announced, unreadable map[catalog.Name]bool) {
	all, unreadable = map[netip.AddrPort]announced{}, map[catalog.Name]bool{}

	for key, data := range seen.Items(view.Adopted()) {
		var addresses []announced

		service, err := catalog.ParseName(key)
		if err != nil || json.Unmarshal(data, &addresses) != nil {
			unreadable[service] = true
			continue
		}

		for _, one := range addresses {
			// IPv6 zones are free text, and these addresses are written into kernel rules.
			address, err := netip.ParseAddrPort(one.Address)
			if err != nil || !address.Addr().IsGlobalUnicast() || address.Addr().Zone() != "" {
				continue
			}

			if _, virtual := seen.Directory().Owner(address.Addr()); virtual {
				continue
			}

			one.service = service
			if _, ok := all[address]; ok {
				one.disputed, one.Enforced, one.Absent = true, true, false
			}

			all[address] = one
		}
	}

	return all, unreadable
}

// sources returns the host's services, sorted, or nil if the mesh has no adoption.
func (st *step) sources() (all []catalog.Name) {
	if len(maps.Collect(st.View.Unsorted(view.Adopted()))) == 0 {
		return nil
	}

	for _, def := range st.Definitions {
		if def.External == "" {
			all = append(all, def.Ref())
			st.Waiting = st.Waiting || !st.View.Has(view.Matched(def.Ref()))
		}
	}

	slices.SortFunc(all, catalog.Name.Compare)

	return slices.Compact(all)
}

func (st *step) redirects(before []Redirect, sources []catalog.Name) (all []Redirect) {
	current, unreadable := readAnnounced(st.View)

	known := map[netip.AddrPort]Redirect{}
	for _, r := range before {
		known[r.Address] = r
	}

	// An absent instance keeps its address captured, but never starts that.
	maps.DeleteFunc(current, func(address netip.AddrPort, one announced) bool {
		r := known[address]
		return one.Absent && (r.Target.Service != one.service || !r.ForgetAt.IsZero())
	})

	for address, one := range current {
		r := known[address]
		r.Address, r.Disputed, r.Floating = address, one.disputed, one.Floating
		r.Target.InstanceKey = catalog.InstanceKey{Service: one.service, Node: one.Node, ID: one.Instance}

		if !one.Absent {
			r.Target.Port = one.Port
		}

		known[address] = r
	}

	for _, address := range slices.SortedFunc(maps.Keys(known), netip.AddrPort.Compare) {
		r := known[address]

		if one, ok := current[address]; ok {
			st.advance(&r, one.Enforced, sources)
		} else if !unreadable[r.Target.Service] && st.withdraw(&r) {
			continue
		}

		all = append(all, r)
	}

	return all
}

// advance redirects the callers that the stage covers, as soon as the proxy is ready for them.
func (st *step) advance(r *Redirect, enforced bool, sources []catalog.Name) {
	var wanted, ready plan.Callers

	r.ReopenBy, r.ForgetAt = time.Time{}, time.Time{}
	wasPrepared := r.Prepared
	r.Prepared = nil
	complete := true

	for _, source := range sources {
		value, matched := st.View.Get(view.Matched(source), r.Target.Service.String())
		allowed := string(value) == "true"

		if !st.View.Has(view.Matched(source)) {
			matched, allowed = r.Captured.Has(source), slices.Contains(wasPrepared, source)
			complete = false
		} else if st.withheld(source) {
			matched = r.Captured.Has(source) // losing its name must not restore a caller's direct route
		}

		if !matched {
			continue
		}

		wanted.Services = append(wanted.Services, source)

		// A denied caller needs no route in advance, because its calls fail either way.
		needsRoute := allowed && st.prepare(r, source)
		if needsRoute && !r.Captured.Has(source) && !st.Immediate && !st.Routes(source, r.Address) {
			complete = false
		} else {
			ready.Services = append(ready.Services, source)
		}
	}

	if enforced {
		wanted = plan.Callers{All: true}
		if complete || r.Captured.All || st.Immediate {
			ready = wanted
		}
	}

	st.Waiting = st.Waiting || !complete
	st.setCallers(r, wanted, ready)
}

// prepare subscribes a source to the target. It reports false if the host has reached its limit.
func (st *step) prepare(r *Redirect, source catalog.Name) bool {
	topic := view.Upstream(source, r.Target.Service)
	if !st.prepared[topic] && len(st.prepared) >= maxPrepared {
		return false
	}

	st.prepared[topic] = true
	r.Prepared = append(r.Prepared, source)

	return true
}

// withdraw stops redirecting an address that the servers no longer announce, and reports whether it can be forgotten.
func (st *step) withdraw(r *Redirect) bool {
	if r.ForgetAt.IsZero() && st.isClosed(r) && !st.elapsed(&r.ReopenBy, reopenTimeout) {
		st.Waiting = true
		return false
	}

	st.setCallers(r, plan.Callers{}, plan.Callers{})
	r.Floating = false // the servers no longer update it, so it could outlast the record

	return st.elapsed(&r.ForgetAt, retention) && sameCallers(r.Meshed, plan.Callers{})
}

// isClosed reports whether a host that could have the address still refuses direct connections.
func (st *step) isClosed(r *Redirect) bool {
	closed := func(port catalog.InstancePort) bool {
		return port.Name == r.Target.Port && port.Stage == catalog.StageClosed
	}

	return slices.ContainsFunc(r.Prepared, func(source catalog.Name) bool {
		return slices.ContainsFunc(st.possibleHolders(source, r), func(instance catalog.Instance) bool {
			return slices.ContainsFunc(instance.Ports, closed)
		})
	})
}

// possibleHolders returns the target of a fixed address, and otherwise all instances of its service.
func (st *step) possibleHolders(source catalog.Name, r *Redirect) (all []catalog.Instance) {
	for key, data := range st.View.Unsorted(view.Upstream(source, r.Target.Service)) {
		var instance catalog.Instance

		id, isInstance := strings.CutPrefix(key, "instance/")
		if !isInstance || json.Unmarshal(data, &instance) != nil {
			continue
		}

		if id == r.Target.Node+"/"+r.Target.ID && instance.Advertises(r.Address.Addr()) {
			return []catalog.Instance{instance}
		}

		all = append(all, instance)
	}

	return all
}

// setCallers changes the kernel's callers to captured. The proxy's grow to wanted at once, and shrink to it after the kernel's have.
func (st *step) setCallers(r *Redirect, wanted, captured plan.Callers) {
	loaded := st.Loaded && sameCallers(r.Captured, captured)
	r.Captured = captured
	r.Meshed = union(r.Meshed, wanted)

	switch {
	case !loaded || sameCallers(r.Meshed, wanted):
		r.ReleaseAt = time.Time{}
	case st.elapsed(&r.ReleaseAt, releaseDelay):
		r.Meshed, r.ReleaseAt = wanted, time.Time{}
	}
}

func sameCallers(a, b plan.Callers) bool {
	return a.All == b.All && slices.Equal(a.Services, b.Services)
}

func union(a, b plan.Callers) plan.Callers {
	if a.All || b.All {
		return plan.Callers{All: true}
	}

	services := slices.Concat(a.Services, b.Services)
	slices.SortFunc(services, catalog.Name.Compare)

	return plan.Callers{Services: slices.Compact(services)}
}
