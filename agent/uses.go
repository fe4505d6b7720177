package agent

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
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
	return h.uses.Note(ondemand.Use{Source: caller, Destination: destination})
}

// inUse returns the uses of the services that run here now. The others are remembered, because
// a container may only be restarting.
func (h *host) inUse(services *source.Snapshot) []ondemand.Use {
	if !h.virtual() {
		return nil
	}
	here := map[catalog.Name]bool{{}: true}
	for _, d := range services.Definitions {
		here[d.Ref()] = true
	}
	return slices.DeleteFunc(h.uses.All(), func(u ondemand.Use) bool { return !here[u.Source] })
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
	return fitTopics(all, h.view.Snapshot().Has)
}

// fitTopics leaves out what a server would not accept: without a stream, no deny and no
// revocation would reach the host. What works goes on, and new upstreams are the first to wait.
func fitTopics(all []view.Topic, held func(view.Topic) bool) []view.Topic {
	if len(all) <= maxTopics {
		return all
	}
	var ofHost, working, ofServices, upstreams []view.Topic
	for _, t := range all {
		switch {
		case t.Name == "":
			ofHost = append(ofHost, t)
		case held(t):
			working = append(working, t)
		case t.Source == "":
			ofServices = append(ofServices, t)
		default:
			upstreams = append(upstreams, t)
		}
	}
	return slices.Concat(ofHost, working, ofServices, upstreams)[:maxTopics]
}

// addFullView tells that the parts of the plan which wait for a server do so in vain.
func (h *host) addFullView(all *problemList, planned []plan.Problem) {
	if h.view.Snapshot().Len() >= maxTopics && slices.ContainsFunc(planned, func(p plan.Problem) bool { return p.Waiting }) {
		all.add(catalog.ProblemPlan, catalog.SeverityError, "",
			"new services and upstreams don't work: a host has room for %d, where a service with ports counts twice; remove some, or move them to another host", maxTopics)
	}
}
