package shape

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/state"
)

const (
	// EmptyGrace is how long an implicit service stays without instances, so that a restart doesn't remove it.
	EmptyGrace = 30 * time.Second
	// Memory is how long an absent service is remembered if no intention, route or service policy names it.
	Memory = 72 * time.Hour
	// MaxAbsent is how many absent services of one namespace keep their virtual addresses, and how many are remembered although nothing
	// names them. No quota counts absent services.
	MaxAbsent = 1000

	// roundGap is the minimum time between rounds.
	roundGap = 50 * time.Millisecond
	// recheckInterval is how often unsettled services are re-evaluated. They can also wait for time to pass, or for a policy to change.
	recheckInterval = time.Second
	sweepInterval   = 10 * time.Minute
)

// follower maintains the implicit services during one leadership term.
type follower struct {
	state *state.State
	log   *slog.Logger
	// unsettled holds the services to evaluate in the next round, and since when each has had no instances.
	unsettled map[catalog.Name]time.Time
}

// Lead makes implicit services follow their instances, and removes them after the last one, until ctx is done. Only the leader
// runs it.
func Lead(ctx context.Context, st *state.State, log *slog.Logger) error {
	f := &follower{state: st, log: log, unsettled: map[catalog.Name]time.Time{}}
	at := st.Snapshot()
	kinds := []state.Kind{state.Instances.Kind(), state.ImplicitServices.Kind()}
	var swept time.Time
	for retry.Sleep(ctx, roundGap) {
		newest, changes, complete := st.ChangesIn(at, kinds...)
		if at = newest; !complete || time.Since(swept) >= sweepInterval {
			f.sweep(ctx, at)
			f.sweepOwners(ctx)
			swept = time.Now()
		}
		f.note(at, changes)
		f.round(ctx)
		wait := sweepInterval
		if len(f.unsettled) > 0 {
			wait = recheckInterval
		}
		select {
		case <-ctx.Done():
		case <-time.After(wait):
		case <-st.ChangedIn(at, kinds...):
		}
	}
	return nil
}

// note adds the implicit services that the changes concern to the next round.
func (f *follower) note(s *state.Snapshot, changes []state.Change) {
	for _, c := range changes {
		name, ok := state.ImplicitServices.Key(c)
		if key, is := state.Instances.Key(c); is {
			name, ok = key.Service, true
		}
		if _, implicit := state.ImplicitServices.Get(s, name); ok && implicit {
			f.unsettled[name] = time.Time{}
		}
	}
}

func (f *follower) round(ctx context.Context) {
	for name, emptySince := range f.unsettled {
		s := f.state.Snapshot()
		empty, overdue := !hasInstances(s, name), !emptySince.IsZero() && time.Since(emptySince) >= EmptyGrace
		next, settled := decide(s, name, overdue)
		var err error
		if next != nil { // even a transaction without writes costs a round trip to the other servers
			_, err = f.state.Update(ctx, func(tx *state.Tx) error { return write(tx, name, overdue) })
		}
		switch {
		case err != nil:
			f.warn(ctx, name, err)
			return
		case settled:
			delete(f.unsettled, name)
		case empty && emptySince.IsZero():
			f.unsettled[name] = time.Now()
		}
	}
}

func (f *follower) warn(ctx context.Context, name catalog.Name, err error) {
	if ctx.Err() == nil {
		f.log.WarnContext(ctx, "failed to update a service to match its instances; retrying", slog.String("service", name.String()), slog.Any("error", err))
	}
}

func hasInstances(s *state.Snapshot, name catalog.Name) bool {
	for range s.InstancesOf(name) {
		return true
	}
	return false
}

// decide returns the record to write for an implicit service, or nil. overdue means that the service has been without instances for
// long enough. settled reports whether nothing is left to do until the instances change.
func decide(s *state.Snapshot, name catalog.Name, overdue bool) (next *state.ImplicitService, settled bool) {
	sh, running := Of(s, name), hasInstances(s, name)
	switch {
	case !sh.Implicit, sh.Absent && len(sh.instances)+sh.clients == 0:
		return nil, true
	case overdue && !running:
		return &state.ImplicitService{Spec: sh.Spec, Retired: sh.retired, Removed: time.Now().UTC()}, false
	}
	// An absent service gets here if an instance registered while the service was being removed.
	next = new(sh.follow())
	if !sh.Absent && Equal(next.Spec, sh.Spec) && slices.Equal(next.Retired, sh.retired) {
		return nil, running && !sh.Changing()
	}
	return next, false
}

// write updates or removes an implicit service, as decided from the transaction's snapshot.
func write(tx *state.Tx, name catalog.Name, overdue bool) error {
	next, _ := decide(tx.Snapshot(), name, overdue)
	if next == nil {
		return nil
	}
	if !next.Removed.IsZero() {
		state.Services.Delete(tx, name)
	} else if err := state.Services.Put(tx, name, next.Spec); err != nil {
		return err
	}
	return state.ImplicitServices.Put(tx, name, *next)
}

// sweep adds every implicit service to the next round, and forgets the absent ones that are no longer needed.
func (f *follower) sweep(ctx context.Context, s *state.Snapshot) {
	kept := map[string]int{}
	for name, rec := range state.ImplicitServices.All(s) {
		sh := stored(s, name)
		_, hasNamespace := state.Namespaces.Get(s, name.Namespace)
		forget := rec.Err == nil && (!sh.Implicit || !hasNamespace)
		if sh.Absent && !forget && !hasInstances(s, name) && !referenced(s, name) {
			kept[name.Namespace]++
			forget = time.Since(rec.Value.Removed) > Memory || kept[name.Namespace] > MaxAbsent
		}
		if !forget {
			if _, waiting := f.unsettled[name]; !waiting {
				f.unsettled[name] = time.Time{}
			}
			continue
		}
		if _, err := f.state.Update(ctx, func(tx *state.Tx) error {
			if now, _ := state.ImplicitServices.Get(tx, name); now.Revision == rec.Revision {
				state.ImplicitServices.Delete(tx, name)
			}
			return nil
		}); err != nil {
			f.warn(ctx, name, err)
		}
	}
}

// sweepOwners forgets the owners of the services that neither exist nor are remembered.
func (f *follower) sweepOwners(ctx context.Context) {
	snapshot := f.state.Snapshot()

	for name := range state.ServiceOwners.All(snapshot) {
		if isKnown(snapshot, name) {
			continue
		}

		_, err := f.state.Update(ctx, func(tx *state.Tx) error {
			if !isKnown(tx, name) {
				ForgetOwner(tx, name)
			}

			return nil
		})
		if err != nil {
			f.warn(ctx, name, err)
		}
	}
}

func isKnown(r state.Reader, name catalog.Name) bool {
	_, exists := state.Services.Get(r, name)
	_, remembered := state.ImplicitServices.Get(r, name)

	return exists || remembered
}

// referenced reports whether an intention, a route or a service policy names the service.
func referenced(s *state.Snapshot, name catalog.Name) bool {
	for key := range s.IntentionsFor(name) {
		if key.Destination == name.Name {
			return true
		}
	}
	_, routed := state.Routes.Get(s, name)
	_, governed := state.ServicePolicies.Get(s, name)
	return routed || governed || IsBackend(s, name)
}

// IsBackend reports whether another service's route or failover list names the service, which prevents its deletion.
func IsBackend(s *state.Snapshot, name catalog.Name) bool {
	// Any tenant can name a service as its authorizer, so only destinations count.
	return slices.ContainsFunc(s.SendersTo(name), func(sender catalog.Name) bool {
		specs := state.Specs(s)(sender)
		return slices.Contains(specs.Route.Others(), name) || slices.Contains(specs.Policy.Others(), name)
	})
}

// ForgetNamespace drops the absent services of a namespace that the transaction deletes, so that its next owner inherits nothing.
func ForgetNamespace(tx *state.Tx, namespace string) {
	for name := range state.ImplicitServices.Covered(tx, catalog.Name{Namespace: namespace, Name: "*"}) {
		state.ImplicitServices.Delete(tx, name)
		ForgetOwner(tx, name)
	}
}
