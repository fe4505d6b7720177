// Package stages applies adoption stages on one host, in an order that cuts no call. The proxy learns an address before the kernel
// redirects it, and keeps it after the kernel has stopped. See DESIGN.md.
package stages

import (
	"encoding/json"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

const (
	// closeDelay is how long a service stays enforced when a change skips that stage, so that its callers are redirected first.
	closeDelay = 5 * time.Second
	// drainTime is how long a service that is no longer routed may still get requests on its callers' pooled connections.
	drainTime = 2 * time.Minute
	// maxPrepared limits the upstream topics that a host subscribes to in advance. It resolves the others on first use.
	maxPrepared = 1024
)

// Inputs is what the next State depends on.
type Inputs struct {
	Now         time.Time
	View        *view.Snapshot
	Definitions []catalog.Definition
	// Localhost are the loopback addresses of the definitions' ports that can be captured. Only Address and Target are set.
	Localhost []plan.AdoptedAddress
	// Loaded is set if the kernel has the rules of the previous State.
	Loaded bool
	// Routes reports whether the proxy can route a service's connections to an address.
	Routes func(catalog.Name, netip.AddrPort) bool
	// Immediate skips the waits on the way forward.
	Immediate bool
	// Postponed is when root last asked to restart the closeDelay of the services that are waiting for it.
	Postponed time.Time
}

// State is a host's progress toward the stages that the servers have sent. It is immutable.
type State struct {
	Local map[catalog.Name]Local `json:"local,omitempty"`
	// Routed has the local services that are routed, with a zero time, or recently were, with the end of their drainTime.
	Routed map[catalog.Name]time.Time `json:"routed,omitempty"`
	// Dialed is as in capture.Stages.
	Dialed map[catalog.Name][]catalog.AdoptedAddress `json:"dialed,omitempty"`
	// Redirects are sorted by address.
	Redirects []Redirect `json:"redirects,omitempty"`
	// Localhost are the redirects for loopback addresses, sorted. They apply only in the host's network.
	Localhost []Redirect `json:"localhost,omitempty"`
	// Sources are the services whose view.Matched topics the host needs.
	Sources []catalog.Name `json:"sources,omitempty"`
}

// Local is the stage of one of the host's own services.
type Local struct {
	capture.LocalStage

	// CloseAt is when a delayed step to StageClosed is due.
	CloseAt time.Time `json:"close_at,omitzero"`
}

// Progress says what remains to be done after a step.
type Progress struct {
	// Waiting is set while the State lags behind the view.
	Waiting bool
	// Due is when the next step is needed even if nothing changes, or zero.
	Due time.Time
}

// step is the computation of one State.
type step struct {
	Inputs
	Progress

	prepared map[view.Topic]bool
	node     catalog.Node
}

// Next returns the state that follows s.
func (s State) Next(in Inputs) (State, Progress) {
	st := &step{Inputs: in, prepared: map[view.Topic]bool{}}

	// The servers send only empty topics to a node whose record is missing or unreadable.
	record, _ := in.View.Get(view.Node(), "spec")
	allWithheld := in.View.Has(view.Node()) && json.Unmarshal(record, &st.node) != nil

	var next State

	for _, def := range in.Definitions {
		if !def.Adoptable || len(def.WithDefaults().Ports) == 0 {
			continue
		}

		local := st.local(def.Ref(), s.Local[def.Ref()])
		if local.Stage == "" {
			continue
		}

		if next.Local == nil {
			next.Local = map[catalog.Name]Local{}
		}

		next.Local[def.Ref()] = local
	}

	next.Routed = st.routed(s.Routed, next.Local)
	next.Dialed = st.dialed(s, next)

	// A host that has lost its view keeps what it had.
	next.Sources, next.Redirects = s.Sources, s.Redirects
	if in.View.Has(view.Adopted()) && !allWithheld {
		next.Sources = st.sources()
		next.Redirects = st.redirects(s.Redirects, next.Sources)
	}

	next.Localhost = st.localhost(s.Localhost, next)

	return next, st.Progress
}

// withheld reports whether the node may not run a service. Its topics are then empty, which doesn't mean that anything was deleted.
func (st *step) withheld(service catalog.Name) bool {
	return st.View.Has(view.Node()) && !st.node.MayRun(service)
}

func (st *step) local(service catalog.Name, before Local) Local {
	_, exists := st.View.Get(view.Traffic(service), "adoption")
	adoption, _ := st.View.Adoption(service)
	readable := slices.Contains(catalog.Stages(), adoption.Stage)

	if !st.View.Has(view.Traffic(service)) || exists && !readable || !exists && st.withheld(service) {
		return before
	}

	next := Local{LocalStage: capture.LocalStage{Stage: adoption.Stage, OpenPorts: adoption.OpenPorts}}
	skipped := !before.Stage.AtLeast(catalog.StageEnforced) || !before.CloseAt.IsZero()

	if later := st.Postponed.Add(closeDelay); !before.CloseAt.IsZero() && later.After(before.CloseAt) {
		before.CloseAt = later
	}

	if next.Stage == catalog.StageClosed && skipped && !st.Immediate && !st.elapsed(&before.CloseAt, closeDelay) {
		next.Stage, next.CloseAt = catalog.StageEnforced, before.CloseAt
		st.Waiting = true
	}

	return next
}

func (st *step) routed(before map[catalog.Name]time.Time, local map[catalog.Name]Local) map[catalog.Name]time.Time {
	next := map[catalog.Name]time.Time{}

	for service, one := range local {
		if one.Stage.AtLeast(catalog.StageRouted) {
			next[service] = time.Time{}
		}
	}

	for service, deadline := range before {
		if _, ok := next[service]; !ok && !st.elapsed(&deadline, drainTime) {
			next[service] = deadline
		}
	}

	if len(next) == 0 {
		return nil
	}

	return next
}

// elapsed starts a timer unless it is running, and reports whether it has expired.
func (st *step) elapsed(deadline *time.Time, wait time.Duration) bool {
	// The clock may have been set back since the deadline was saved.
	if deadline.IsZero() || deadline.Sub(st.Now) > wait {
		*deadline = st.Now.Add(wait)
	}

	if !st.Now.Before(*deadline) {
		return true
	}

	if st.Due.IsZero() || deadline.Before(st.Due) {
		st.Due = *deadline
	}

	return false
}

// Kernel returns what the state requires of the capture rules.
func (s State) Kernel() capture.Stages {
	if len(s.Local)+len(s.Redirects)+len(s.Localhost)+len(s.Dialed) == 0 {
		return capture.Stages{}
	}

	kernel := capture.Stages{Local: map[catalog.Name]capture.LocalStage{}, Routed: map[catalog.Name][]netip.AddrPort{}}
	kernel.Dialed, kernel.InProxy = s.Dialed, len(s.Redirects)+len(s.Localhost) > 0

	for service, local := range s.Local {
		kernel.Local[service] = local.LocalStage
	}

	for _, r := range s.Redirects {
		if r.Captured.All {
			kernel.Enforced = append(kernel.Enforced, r.Address)
		}

		for _, service := range r.Captured.Services {
			kernel.Routed[service] = append(kernel.Routed[service], r.Address)
		}
	}

	for _, r := range s.Localhost {
		if r.Captured.All {
			kernel.Localhost = append(kernel.Localhost, capture.LocalhostPort{Address: r.Address, Service: r.Target.Service, Name: r.Target.Port})
		}
	}

	return kernel
}

// Addresses returns what the state requires of the proxy.
func (s State) Addresses() (all []plan.AdoptedAddress) {
	for _, r := range slices.Concat(s.Redirects, s.Localhost) {
		all = append(all, r.AdoptedAddress)
	}

	return all
}

// RoutedServices returns the keys of Routed, sorted.
func (s State) RoutedServices() []catalog.Name {
	return slices.SortedFunc(maps.Keys(s.Routed), catalog.Name.Compare)
}

// Candidates returns the destination of an adopted address, or nil.
func (s State) Candidates(address netip.AddrPort) []view.ListedPort {
	for _, r := range slices.Concat(s.Redirects, s.Localhost) {
		if r.Address == address {
			return []view.ListedPort{r.Target}
		}
	}

	return nil
}

// ExceedsLimit reports whether a view is full, and lacks a topic that the state needs.
func (s State) ExceedsLimit(seen *view.Snapshot, maxTopics int) bool {
	missing := func(topic view.Topic) bool { return !seen.Has(topic) }
	return seen.Len() >= maxTopics && slices.ContainsFunc(s.WithTopics(nil), missing)
}

// WithTopics adds the topics that the state needs, unless the list has them.
func (s State) WithTopics(topics []view.Topic) []view.Topic {
	for _, source := range s.Sources {
		topics = append(topics, view.Matched(source))
	}

	if len(s.Redirects) == 0 {
		return topics
	}

	present := map[view.Topic]bool{}
	for _, topic := range topics {
		present[topic] = true
	}

	for _, r := range s.Redirects {
		for _, source := range r.Prepared {
			topic := view.Upstream(source, r.Target.Service)
			if !present[topic] {
				present[topic] = true
				topics = append(topics, topic)
			}
		}
	}

	return topics
}
