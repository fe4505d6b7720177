package agent

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/server/meshpb"
)

// registrar derives the registrations and the certificates that the host's instances need from the servers. It encodes only the
// instances that a change concerns. It is safe for concurrent use.
type registrar struct {
	host   *host
	syncer interface {
		Update(registrations map[string]*meshpb.Registration, crashes ...source.Crash)
	}

	mu     sync.Mutex // held during update
	health *check.Follower
	// hostWide are closed once something that is part of every registration has changed.
	hostWide []<-chan struct{}

	// active is the snapshot of the last update. registered adds the excluded and stopped instances to it.
	active, registered *source.Snapshot
	// listed is set if the node's record lists this host's address.
	listed bool
}

func newRegistrar(h *host) *registrar {
	return &registrar{host: h, syncer: h.syncer, health: h.checks.Follow(), active: &source.Snapshot{}, registered: &source.Snapshot{}}
}

// run applies the current definitions until ctx is done: it runs their checks, and requests their registrations and certificates.
func (r *registrar) run(ctx context.Context) error {
	h := r.host

	return changes.Follow(r.update,
		h.registry.Changed, h.services.Changed, h.checks.Changed, h.proxy.Announced, h.reregister.Next, h.capture.InEffectChanged,
	)(ctx)
}

// flushRegistrations waits until the servers have responded to every earlier change of the host's instances and checks.
func (h *host) flushRegistrations(ctx context.Context) error {
	if r := h.registrar.Load(); r != nil {
		r.update(context.WithoutCancel(ctx)) // its results outlive the caller
	}

	return h.syncer.Flush(ctx)
}

func (r *registrar) update(ctx context.Context) {
	r.mu.Lock()
	defer r.mu.Unlock()

	h := r.host
	all := r.hostChanged()
	before, active := r.registered, h.services.Snapshot()
	changed := map[string]bool{}

	var inMesh *source.Snapshot

	if all || active != r.active {
		// An instance's registration depends on whether it is excluded.
		for old, s := range source.Diff(r.active.Excluded, active.Excluded) {
			changed[source.Key(cmp.Or(s, old).Definition)] = true
		}

		inMesh = h.departure.withStopped(active)
		r.active, r.registered = active, inMesh.WithExcluded()
		h.checked.update(ctx, active.WithExcluded().Services, h.registry.NodeChecks())
	} else {
		h.checked.update(ctx, h.checked.services, h.registry.NodeChecks())
	}

	for old, s := range source.Diff(before.Services, r.registered.Services) {
		changed[source.Key(cmp.Or(s, old).Definition)] = true
	}

	maps.Copy(changed, r.health.Take())
	maps.Copy(changed, h.proxy.TakeAnnounced())

	if all || changed[consulapi.FileNodeChecks] {
		r.listed = h.listsOwnAddress()
		for i := range r.registered.Services {
			changed[source.Key(r.registered.Services[i].Definition)] = true
		}
	}

	r.register(ctx, changed)

	// This follows the registration, because a certificate must stay on disk until a server has recorded the removal.
	if inMesh != nil {
		h.identity.Want(inMesh.Definitions)
		targets, _ := traefikTargets(h, inMesh)
		h.identity.Traefik().Want(targets)
	}
}

// hostChanged reports whether all registrations may have changed since the previous call.
func (r *registrar) hostChanged() bool {
	before := r.hostWide
	r.hostWide = []<-chan struct{}{r.host.reregister.Next(), r.host.capture.InEffectChanged()}

	// A signal returns the same channel until it fires.
	return !slices.Equal(before, r.hostWide)
}

// register updates the registrations of some instances, which may have been removed.
func (r *registrar) register(ctx context.Context, keys map[string]bool) {
	registrations := make(map[string]*meshpb.Registration, len(keys))

	for key := range keys {
		s, defined := r.registered.Service(key)
		if !defined {
			registrations[key] = nil
			continue
		}

		registration, err := r.registration(s)
		if err != nil {
			r.host.log.ErrorContext(ctx, "cannot register an instance", slog.Any("error", err))
			continue
		}

		registrations[key] = registration
	}

	r.syncer.Update(registrations, r.registered.Crashes...)
}

func (r *registrar) registration(s source.Service) (*meshpb.Registration, error) {
	h := r.host
	excluded := r.active.IsExcluded(s)

	if !excluded {
		s.Definition = withRole(s.Definition, h.checks)
	}

	s = h.withListing(h.proxy.AnnouncedPorts(h.withProxies(s)), r.listed)

	status := registeredStatus(h.health(s))
	if !excluded { // otherwise, it doesn't wait for the proxy, which never serves it
		status = h.proxy.AnnouncedHealth(s.Definition, status)
	}

	return registry.Registration(s, h.cfg.NodeName, h.cfg.Zone, h.meshAddress(), status)
}
