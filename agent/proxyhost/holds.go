package proxyhost

import (
	"cmp"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// holds tracks which listeners are held back from the proxy.
type holds struct {
	// listeners has the listeners of all instances, by name.
	listeners map[string]*hold
	// starting has the instances that may have a listener that is held back.
	starting map[string]bool
}

type hold struct {
	users int // instances
	// until is when to stop holding the listener back. It is zero until holdBack first sees it.
	until time.Time
}

func newHolds() holds { return holds{listeners: map[string]*hold{}, starting: map[string]bool{}} }

// listenerNames returns the names of an instance's listeners that can be held back. s may be nil.
func listenerNames(s *source.Service) []string {
	if s == nil {
		return nil
	}

	d, names := s.Definition.WithDefaults(), plan.IngressListeners(s.Ingress)
	if d.ForwardProxy != nil {
		names = append(names, plan.ForwardName(d, s.Network.Name()))
	}

	for _, u := range d.Upstreams {
		names = append(names, plan.ListenerName(d.Ref(), u, s.Network.Name()))
	}

	return names
}

// add counts the listeners of an instance, which may be nil.
func (h *holds) add(s *source.Service) {
	for _, name := range listenerNames(s) {
		h.listeners[name] = cmp.Or(h.listeners[name], &hold{})
		h.listeners[name].users++
		h.starting[source.Key(s.Definition)] = true
	}
}

// remove undoes add.
func (h *holds) remove(s *source.Service) {
	for _, name := range listenerNames(s) {
		h.listeners[name].users--
		if h.listeners[name].users == 0 {
			delete(h.listeners, name)
		}
	}
}

// holdBack returns the listeners of workloads that have just started and can't make calls yet. Their sockets are open, but the
// proxy doesn't accept on them, so an application that starts before the servers respond waits instead of failing.
func (p *planner) holdBack(services *source.Snapshot) map[string]bool {
	held, now := map[string]bool{}, time.Now()
	if len(p.holds.starting) == 0 {
		return held
	}

	repointed := p.repointed()
	names := map[string][]string{}

	for key := range p.holds.starting {
		if s, defined := services.Service(key); defined {
			p.updateHolds(&s, repointed, now)
			names[key] = listenerNames(&s)
		}
	}

	clear(p.holds.starting)

	for key, own := range names {
		for _, name := range own {
			if p.holds.listeners[name].until.After(now) {
				held[name], p.holds.starting[key] = true, true
			}
		}
	}

	return held
}

// updateHolds starts the holds of an instance's new listeners, and ends the holds of ready listeners.
func (p *planner) updateHolds(s *source.Service, repointed map[string]bool, now time.Time) {
	hold := func(name string, ready bool) {
		h := p.holds.listeners[name]
		h.until = cmp.Or(h.until, now.Add(startTimeout))

		if ready {
			h.until = now
		}
	}

	d, seen := s.Definition.WithDefaults(), p.inputs.View
	ready := s.Lasting || p.m.CanCall(d, seen)

	if d.ForwardProxy != nil {
		ready = s.Lasting || ready && !slices.ContainsFunc(append(p.m.cfg.EgressTopics(), view.Addresses()), func(t view.Topic) bool { return !seen.Has(t) })
		hold(plan.ForwardName(d, s.Network.Name()), ready)
	}

	for _, name := range plan.IngressListeners(s.Ingress) {
		hold(name, ready && plan.HasGatewayJobTopics(*s, seen))
	}

	for _, u := range d.Upstreams {
		name := plan.ListenerName(d.Ref(), u, s.Network.Name())
		if u.Protocol == catalog.ProtocolUDP && (repointed[name] || p.holds.listeners[name].until.After(now)) {
			hold(name, p.m.CanCall(d, seen)) // datagrams wait in the socket
		} else {
			hold(name, ready || repointed[name]) // open connections need the listener, so the proxy makes their calls wait
		}
	}
}
