package proxyhost

import (
	"maps"
	"os"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
)

// handOver gives the socket of each listener that has left the plan to the new listener at the same address, if there is one.
// Reopening the socket would reset the connections in its queue, and refuse new ones until the proxy has closed its duplicate.
// before and after are the versions of the listeners that have changed, as from listdiff.Sorted.
func (s *sockets) handOver(before, after []*proxy.Listener) {
	left := map[string]string{}

	for _, old := range before {
		if old != nil {
			left[old.LocalSocket()] = old.Name
			delete(s.local, old.LocalSocket())
		}
	}

	for _, l := range after {
		if l == nil || l.LocalSocket() == "" {
			continue
		}

		s.local[l.LocalSocket()] = l.Name

		if old := left[l.LocalSocket()]; s.open[old] != nil && s.open[l.Name] == nil {
			st := s.status[old]
			st.Name = l.Name
			s.open[l.Name], s.status[l.Name] = s.open[old], st
			delete(s.open, old)
			delete(s.status, old)
		}
	}
}

// fedListeners returns the listeners of the last plan that was sent to the proxy.
func (p *planner) fedListeners() []proxy.Listener {
	if p.fed == nil {
		return nil
	}
	return p.fed.Listeners
}

// socketsToPass returns the open sockets. One that was handed over also keeps its old name until the proxy has been sent a plan
// without that name, because the proxy would otherwise try to open the address itself.
func (p *planner) socketsToPass() map[string]*os.File {
	all := maps.Clone(p.sockets.open)

	for fed := range listdiff.Sorted(p.fedListeners(), p.sockets.listeners, compareListeners) {
		if fed == nil || all[fed.Name] != nil {
			continue
		}

		if f := p.sockets.open[p.sockets.local[fed.LocalSocket()]]; f != nil {
			all[fed.Name] = f
		}
	}

	return all
}

// repointed returns the names of the listeners that take over the socket of a listener with another name.
func (p *planner) repointed() map[string]bool {
	fed, planned := map[string]string{}, map[string]string{}

	for old, l := range listdiff.Sorted(p.fedListeners(), p.config.Listeners, compareListeners) {
		if old != nil {
			fed[old.LocalSocket()] = old.Name
		}

		if l != nil {
			planned[l.LocalSocket()] = l.Name
		}
	}

	all := map[string]bool{}

	for socket, name := range planned {
		if socket != "" && fed[socket] != "" && fed[socket] != name {
			all[name] = true
		}
	}

	return all
}

// withLeavesInUse adds the certificates that the agent has dropped, but that the proxy's current plan still uses. Keys are sent
// before the plan, so calls would otherwise fail in between.
func (p *planner) withLeavesInUse(leaves []*ca.Leaf) []*ca.Leaf {
	if p.fed == nil || slices.Equal(leaves, p.leaves) {
		return leaves
	}

	var dropped []*ca.Leaf

	// Both lists are sorted, so most certificates match by position.
	kept := leaves
	for _, leaf := range p.leaves {
		if at := slices.Index(kept, leaf); at >= 0 {
			kept = kept[at+1:]
		} else {
			dropped = append(dropped, leaf)
		}
	}

	for _, leaf := range dropped {
		id := leaf.ID()
		renewed := slices.ContainsFunc(leaves, func(other *ca.Leaf) bool { return other.ID() == id })

		if !renewed && time.Now().Before(leaf.NotAfter()) && usesIdentity(p.fed, id) {
			leaves = append(leaves, leaf)
		}
	}

	return leaves
}

// usesIdentity reports whether any listener or inbound of a plan presents an identity.
func usesIdentity(config *proxy.Config, id spiffe.ID) bool {
	for i := range config.Inbounds {
		if config.Inbounds[i].Service == id {
			return true
		}
	}

	for i := range config.Listeners {
		if config.Listeners[i].Source == id {
			return true
		}
	}

	return false
}
