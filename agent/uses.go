package agent

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/uses"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// maxTopics is how many topics a server accepts. It ends the stream of an agent that wants more.
const maxTopics = 4096

// virtual reports whether this host needs the virtual addresses.
func (h *host) virtual() bool { return h.cfg.DNS != nil || h.capture.Active() || h.callsOutside() }

// use notes that a service of this host calls a destination, which is subscribed to from then
// on. A zero caller only looks it up. It does no I/O.
func (h *host) use(caller, destination catalog.Name) error {
	if !caller.IsZero() && !slices.ContainsFunc(h.services.Definitions(), func(d catalog.Definition) bool { return d.Ref() == caller }) {
		return fmt.Errorf("%s is no service of this host", caller.Short())
	}
	if _, _, ok := h.view.Snapshot().Directory().Addresses(destination); !ok {
		return fmt.Errorf("there is no service %s with ports", destination.Short())
	}
	return h.uses.Note(uses.Use{Source: caller, Destination: destination})
}

// inUse returns the uses of the services that run here now. The others are remembered, because
// a container may only be restarting.
func (h *host) inUse(services *source.Snapshot) []uses.Use {
	if !h.virtual() {
		return nil
	}
	here := map[catalog.Name]bool{{}: true}
	for _, d := range services.Definitions {
		here[d.Ref()] = true
	}
	return slices.DeleteFunc(h.uses.All(), func(u uses.Use) bool { return !here[u.Source] })
}

// withUses adds the virtual addresses and the services in use to the declared topics.
func (h *host) withUses(declared []view.Topic, services *source.Snapshot) []view.Topic {
	all := declared
	if h.virtual() {
		all = append(all, view.Addresses())
	}
	if h.capture.Active() || h.previews.Load() > 0 {
		all = append(all, view.Listed())
	}
	for _, u := range h.inUse(services) {
		if len(all) < maxTopics && !slices.Contains(declared, u.Topic()) {
			all = append(all, u.Topic())
		}
	}
	return all
}
