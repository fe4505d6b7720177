package timeline

import (
	"context"
	"fmt"
	"hash/fnv"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// Follow records the changes that hosts make to the state, until ctx is done. Every server does this, with the same IDs, so it doesn't matter
// which one is the leader.
func (t *Timeline) Follow(ctx context.Context, st *state.State) error {
	for before := st.Snapshot(); ; {
		select {
		case <-st.Changed(before):
		case <-ctx.Done():
			return nil
		}
		after, changes, listed := st.Changes(before)
		s := step{t, before, after, changes, listed}
		compare(s, state.Instances, registration)
		compare(s, state.InstanceStatuses, s.health)
		compare(s, state.Leases, contact)
		compare(s, state.NodeIdentities, identity)
		before = after
	}
}

// ID derives an event's ID from the parts that identify it, for events that several servers may record.
func ID(parts ...any) string {
	h := fnv.New128a()
	_, _ = fmt.Fprintln(h, parts...) // writing to a hash can't fail
	return fmt.Sprintf("%x", h.Sum(nil))
}

// step is the difference between a snapshot and a later one. Unless listed is set, anything may have changed.
type step struct {
	timeline      *Timeline
	before, after *state.Snapshot
	changes       []state.Change
	listed        bool
}

// compare records an event for each change for which describe returns a summary. describe receives nil for an absent record.
func compare[K comparable, V any](s step, table state.Table[K, V], describe func(key K, was, is *V) client.TimelineEvent) {
	var keys []K
	if !s.listed {
		keys = append(table.Keys(s.before), table.Keys(s.after)...)
	}
	for _, c := range s.changes {
		if key, ok := table.Key(c); ok {
			keys = append(keys, key)
		}
	}
	for _, key := range keys {
		var was, is *V
		old, existed := table.Get(s.before, key)
		now, exists := table.Get(s.after, key)
		revision := old.Revision
		if existed {
			was = &old.Value
		}
		if exists {
			is, revision = &now.Value, now.Revision
		}
		if old.Err != nil || now.Err != nil || slices.Equal(old.Raw, now.Raw) {
			continue
		}
		if e := describe(key, was, is); e.Summary != "" {
			e.ID, e.Revision = ID(s.after.Position().Generation, revision, exists, table.Path(key)), now.Revision
			s.timeline.Record(e)
		}
	}
}

// About returns an event about an instance. what completes a sentence about it.
func About(kind string, key catalog.InstanceKey, what string) client.TimelineEvent {
	return client.TimelineEvent{
		Kind: kind, Service: key.Service.String(), Node: key.Node,
		Summary: fmt.Sprintf("instance %s of %s on %s %s", key.ID, key.Service.Short(), key.Node, what),
	}
}

func registration(key catalog.InstanceKey, was, is *catalog.Instance) client.TimelineEvent {
	if is == nil {
		e := About(client.TimelineRegistration, key, "was removed")
		e.Instance, e.Detail = key.ID, client.EventRemoved

		return e
	}
	what := "was changed"
	if was == nil {
		what = "was registered"
	}
	if version := is.Meta["version"]; version != "" {
		what += ", with version " + version
	}

	e := About(client.TimelineRegistration, key, what)
	e.Instance, e.Added = key.ID, was == nil
	if was != nil && was.Meta["version"] != is.Meta["version"] {
		e.Detail = client.EventNewVersion
	}

	return e
}

func (s step) health(key catalog.InstanceKey, was, is *catalog.InstanceStatus) client.TimelineEvent {
	if was != nil && is != nil && platformSawExit(was, is) {
		e := About(client.TimelineHealth, key, "is draining")
		e.Instance, e.Health, e.Drained = key.ID, is.Health, true

		return e
	}

	// The first passing check is part of the registration.
	if was == nil || is == nil || was.Health == is.Health || was.Health == catalog.HealthUnknown && is.Health == catalog.HealthPassing {
		return client.TimelineEvent{}
	}

	e := About(client.TimelineHealth, key, "is "+string(is.Health))
	_, _, drained := s.after.Drained(key)
	e.Instance, e.Health, e.Drained = key.ID, is.Health, drained || is.Drain
	if was.Health == catalog.HealthUnknown {
		e.Detail = client.EventStarting
	}

	return e
}

// platformSawExit reports whether a critical instance has started to drain. A health check can notice an exit before the platform does.
func platformSawExit(was, is *catalog.InstanceStatus) bool {
	critical := was.Health == catalog.HealthCritical && is.Health == catalog.HealthCritical

	return critical && is.Drain && !was.Drain
}

func contact(node string, was, is *catalog.Lease) client.TimelineEvent {
	e := client.TimelineEvent{Kind: client.TimelineHealth, Node: node}
	switch {
	case was == nil:
	case is == nil:
		e.Kind, e.Summary = client.TimelineRegistration, "node "+node+" has left"
	case is.Lost && !was.Lost:
		e.Summary = "node " + node + " is unreachable"
	case was.Quarantined.IsZero() && !is.Quarantined.IsZero():
		e.Summary = "node " + node + " is quarantined"
	case was.Lost && !is.Lost, !was.Quarantined.IsZero() && is.Quarantined.IsZero():
		e.Summary = "node " + node + " is reachable again"
	}
	return e
}

func identity(node string, was, is *state.NodeIdentity) client.TimelineEvent {
	e := client.TimelineEvent{Kind: client.TimelineCertificate, Node: node}
	switch {
	case is == nil || len(is.Keys) == 0:
	case was == nil || !was.Since.Equal(is.Since):
		e.Summary = "node " + node + " joined and received its certificate"
	case !slices.Contains(was.Keys, is.Keys[0]):
		e.Summary = "node " + node + " renewed its certificate"
	}
	return e
}
