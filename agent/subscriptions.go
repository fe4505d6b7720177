package agent

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/stages"
	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
)

// maxTopics is the most topics that a server accepts. It closes the stream of an agent that subscribes to more.
const maxTopics = 4096

// subscriptions decides which topics the host needs from the servers.
type subscriptions struct {
	view        *view.View
	services    *source.Set
	uses        *ondemand.Set
	capture     *capture.Manager
	stages      *stages.Tracker
	transparent *capture.Allocations
	dns         bool // the host serves DNS

	listed   atomic.Pointer[view.Listing] // the last one that was read
	previews atomic.Int32                 // number of capture previews in progress
	borrowed sync.Map                     // keyed by the *[]view.Topic that a capture preview needs
	changed  changes.Signal               // previews or borrowed changed
}

// virtual reports whether this host needs the virtual addresses.
func (s *subscriptions) virtual() bool {
	return s.dns || s.capture.Active() || s.transparent.Active() || s.callsOutside()
}

// use records that a local service calls destination, which subscribes the host to it. A zero caller
// means a lookup only. It does no I/O.
func (s *subscriptions) use(caller, destination catalog.Name) error {
	return s.useIn("", caller, destination)
}

// useIn is like use, for a destination in a peer mesh, or in this mesh if peer is empty.
func (s *subscriptions) useIn(peer string, caller, destination catalog.Name) error {
	if !caller.IsZero() && len(s.services.Snapshot().Instances(caller.String())) == 0 {
		return fmt.Errorf("%s is not a service on this host", caller.Short())
	}
	if _, _, ok := s.view.Snapshot().Directory().AddressesIn(peer, destination); !ok && peer != "" {
		return fmt.Errorf("no peer mesh named %s exports %s to this mesh", peer, destination.Short())
	} else if !ok {
		return fmt.Errorf("service %s does not exist or has no ports", destination.Short())
	}
	return s.uses.Note(ondemand.Use{Source: caller, Destination: destination, Peer: peer})
}

// inUse returns the uses by services that currently run on this host. Other uses stay recorded,
// because a container may just be restarting.
func (s *subscriptions) inUse(services *source.Snapshot) []ondemand.Use {
	if !s.virtual() {
		return nil
	}
	return slices.DeleteFunc(s.uses.All(), func(u ondemand.Use) bool {
		return !u.Source.IsZero() && len(services.Instances(u.Source.String())) == 0
	})
}

// withUses adds the virtual addresses and the services in use to a list of topics. It skips those that are declared.
func (s *subscriptions) withUses(all []view.Topic, declared func(view.Topic) bool, services *source.Snapshot) []view.Topic {
	if s.virtual() {
		all = append(all, view.Addresses())
	}
	if s.capture.Active() || s.previews.Load() > 0 {
		all = append(all, view.Listed(), view.Adopted())
	}
	for _, u := range s.inUse(services) {
		if len(all) < maxTopics && !declared(u.Topic()) {
			all = append(all, u.Topic())
		}
	}
	return fitTopics(s.withBorrowed(s.stages.State().WithTopics(all)), s.view.Snapshot().Has)
}

// fitTopics trims the topics to the server's limit, because without a stream no deny or revocation would
// reach the host. Existing subscriptions are kept, and new upstreams are dropped first.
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

func (s *subscriptions) callsOutside() bool {
	definitions := s.services.Definitions()
	for i := range definitions { // by index, because this runs after every change, and definitions are large
		if definitions[i].CallsOutside() {
			return true
		}
	}

	return false
}

// egressTopics returns the topics for the egress rules and for the intentions that this host enforces on direct egress.
func (s *subscriptions) egressTopics() []view.Topic {
	all := []view.Topic{view.Egress()}
	if s.callsOutside() {
		for _, service := range plan.DirectEgress(plan.EgressRules(s.view.Snapshot())) {
			all = append(all, view.Intentions(service))
		}
	}
	return all
}

func (s *subscriptions) listing(seen *view.Snapshot) *view.Listing {
	l := seen.Listing(s.listed.Load())
	s.listed.Store(l)
	return l
}

// want subscribes to the destination that a caller of the proxy is waiting for.
func (s *subscriptions) want(w proxy.Want) error {
	if !w.Address.IsValid() {
		return s.useIn(w.Peer, w.Source, w.Service)
	}
	seen := s.view.Snapshot()
	if owner, virtual := seen.Directory().Owner(w.Address.Addr()); virtual {
		return s.useIn(owner.Peer, w.Source, owner.Service)
	}
	candidates := s.listing(seen).ByAddress[w.Address].Candidates
	if len(candidates) == 0 {
		candidates = s.stages.State().Candidates(w.Address)
	}
	if len(candidates) == 0 {
		return fmt.Errorf("no service has the address %s", w.Address)
	}
	var failed []error
	for _, p := range candidates {
		if err := s.use(w.Source, p.Service); err != nil {
			failed = append(failed, err)
		}
	}
	if len(failed) == len(candidates) {
		return failed[0]
	}
	return nil
}

// previewListing subscribes to the addresses of instances until done is called.
func (s *subscriptions) previewListing() (done func()) {
	s.previews.Add(1)
	s.changed.Announce()
	return func() {
		s.previews.Add(-1)
		s.changed.Announce()
	}
}
