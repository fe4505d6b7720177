package consulapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/retry"
)

const (
	maxRegistrations = 1024
	// maxChecks limits the checks of one registration, because their status must fit in one store transaction.
	maxChecks = 512
	// minDeregisterAfter matches Consul's minimum.
	minDeregisterAfter = time.Minute
)

// A registration is a service that was registered through the API.
type registration struct {
	consul.Service
	// Echo is what the owner reads back. If it differs from what was sent, Nomad re-registers forever.
	Echo api.AgentService
	// Tenancy is set if a Nomad job made the registration.
	Tenancy catalog.Tenancy `json:",omitzero"`
	// Maintenance, if not empty, is the reason that the instance is draining.
	Maintenance string `json:",omitempty"`
	// Unserved explains the parts that Consul accepts, but that have no effect here.
	Unserved []string `json:",omitempty"`
	// SidecarTags is as in consul.Listed.
	SidecarTags []string `json:",omitempty"`
	// KeepsDatacenters is false if release 0.6.0 or older, which drops the upstreams' datacenters, stored the registration.
	KeepsDatacenters bool `json:",omitempty"`
}

// registrations holds the registrations by key. Once it is shared, it is replaced instead of modified.
type registrations map[string]*storedRegistration

// A storedRegistration is immutable.
type storedRegistration struct {
	registration

	// published is built only once, so that the rest of the agent can tell cheaply that it hasn't changed.
	published source.Service
	// hasReportedChecks is set if a reporter supplies the status of one of its checks.
	hasReportedChecks bool
}

// get returns the zero value if there is no such registration.
func (all registrations) get(key string) registration {
	if r := all[key]; r != nil {
		return r.registration
	}

	return registration{}
}

// put stores a registration, or removes it if it is zero.
func (all registrations) put(key string, r registration) {
	if r.ID == "" {
		delete(all, key)
		return
	}

	isReported := func(c consul.Check) bool { return c.Alias != nil || c.Broken != "" }
	all[key] = &storedRegistration{registration: r, published: r.source(), hasReportedChecks: slices.ContainsFunc(r.Checks, isReported)}
}

func (all registrations) clone() registrations {
	if all == nil {
		return registrations{}
	}

	return maps.Clone(all)
}

func registrationKey(namespace, id string) string { return namespace + "/" + id }

func (r *registration) key() string { return registrationKey(r.Definition.Ref().Namespace, r.ID) }

func originOf(key string) string { return fmt.Sprintf("Consul registration %q", key) }

func (r *registration) origin() string { return originOf(r.key()) }

func (r *registration) source() source.Service {
	s := source.Service{Definition: r.Definition, Origin: r.origin(), Drain: r.Maintenance != "", Listing: r.listing()}
	s.Redirects = redirectsOf(r.Checks)
	s.Tenancy = r.Tenancy
	s.EnvoyLimits = true
	s.Datacenters = r.Datacenters
	for _, c := range r.Checks {
		s.Definition.Checks = append(s.Definition.Checks, c.Runs())
	}
	s.Registration = &source.Registration{Definition: s.Definition, Sidecar: r.Sidecar}
	s.Registration.LostDatacenters = !r.KeepsDatacenters && len(r.Definition.Upstreams) > 0
	return s
}

// validate rejects a registration that the servers would not store. Its checks were validated when they were read.
func (r *registration) validate() error {
	if len(r.Checks) > maxChecks {
		return fail(http.StatusBadRequest, "Invalid service: too many checks (the limit is %d)", maxChecks)
	}
	if err := errors.Join(r.Definition.Validate(), r.listing().Validate()); err != nil {
		return fail(http.StatusBadRequest, "Invalid service: %v", err)
	}
	return nil
}

func (r *registration) check(state check.State) (consul.Check, bool) {
	for _, c := range r.Checks {
		if c.Check.Name == state.Name && c.Runs().Kind() == state.Kind {
			return c, true
		}
	}
	return consul.Check{}, false
}

func (r *registration) hasCheck(id string) bool {
	for i := range r.Checks { // a check is too large to copy for every registration on the host
		if r.Checks[i].ID == id {
			return true
		}
	}
	return false
}

func (r *registration) removeCheck(id string) {
	r.Checks = slices.DeleteFunc(slices.Clone(r.Checks), func(c consul.Check) bool { return c.ID == id })
}

// Load restores the previous process's registrations. Call it before Run.
func (s *Server) Load() {
	_ = s.host.Dir.Remove("consul-names.json") // an obsolete cache, which is harmless if it stays

	saved, err := s.disk.load(s.host.Log)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.host.Log.Error("ignoring the saved Consul API registrations; applications must register again", slog.Any("error", err))
	}
	kept := registrations{}
	for key := range saved {
		r := saved.get(key)
		r.Tenancy = s.host.NomadConfig.Tenancy(r.Tenancy.NomadNamespace) // nomad.namespaces may have changed
		// A stored file may list Nomad's sidecars, whose upstreams must not be opened on the host.
		if !r.Sidecar || !isNomadID(r.ID) {
			kept.put(key, r)
		}
	}
	s.NodeChecks.load()
	s.saved.load()
	s.dormant = loadMirrors(s)
	s.set(kept)
	if s.kv.consul != nil {
		s.kv.consul.Load()
	}
}

func (s *Server) registered() registrations {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.registrations
}

func (s *Server) set(all registrations) {
	s.mu.Lock()
	s.registrations = all
	s.mu.Unlock()
	s.publish()
}

func (s *Server) publish() {
	s.mu.Lock()
	defer s.mu.Unlock()
	var state source.State
	state.Services = slices.Grow(state.Services, len(s.registrations))
	for _, key := range slices.Sorted(maps.Keys(s.registrations)) {
		r := s.registrations[key]
		state.Services = append(state.Services, r.published)
		for _, text := range r.Unserved {
			state.Problems = append(state.Problems, r.origin()+" is listed, but "+text)
		}
	}
	state.Problems = append(state.Problems, s.kv.problems()...)
	s.Publish(state)
}

func (s *Server) store(all registrations) error {
	if err := s.disk.save(all); err != nil {
		return err
	}
	s.set(all)
	return nil
}

// admit rejects a registration that is invalid or that would displace an active service. It may replace the one with its key in all.
func (s *Server) admit(key string, r registration, all registrations) error {
	var held, others int
	var conflict error
	for otherKey, other := range all {
		if otherKey == key {
			continue
		}
		others++
		if other.Definition.Namespace == r.Definition.Namespace {
			held++
		}
		conflict = cmp.Or(conflict, r.checkIDConflict(&other.registration))
	}
	if !fair.Admits(held, others, maxRegistrations) {
		return fail(http.StatusTooManyRequests, "too many services are registered on this agent (%d)", others)
	}
	if err := cmp.Or(conflict, r.validate()); err != nil {
		return err
	}
	service := s.host.Services().Site().Resolve(r.source())
	own := service.Definition.Claims()
	var handles []handle
	for _, c := range own {
		handles = append(handles, handle{byClaim, c.At()})
	}
	for _, other := range s.hosted.find(handles...) {
		if other.Origin == service.Origin || other.Network.Name() != "" || service.Replaces(other.Service) {
			continue
		}
		err := claimConflict(own, other.Definition.Claims(), other.Origin)
		if err != nil && !s.host.Services().Snapshot().IsExcluded(other.Service) {
			return err
		}
	}
	return nil
}

func (r *registration) checkIDConflict(other *registration) error {
	for i := range r.Checks {
		if id := r.Checks[i].ID; other.hasCheck(id) && other.Definition.Namespace == r.Definition.Namespace {
			return fail(http.StatusBadRequest, "Invalid check %q: another service has a check with this ID", id)
		}
	}

	return nil
}

// claimConflict returns an error if a wanted name or port clashes with one that origin has taken.
func claimConflict(wanted, taken []catalog.Claim, origin string) error {
	for _, theirs := range taken {
		for _, c := range wanted {
			if c.At() == theirs.At() && c.Clash(theirs, origin) != nil {
				return fail(http.StatusBadRequest, "Invalid service: %s", c.Clash(theirs, origin).Problem)
			}
		}
	}

	return nil
}

func (s *Server) inForce(r registration) bool {
	key, want := source.Key(r.Definition), r.source()
	got, _ := s.host.Services().Snapshot().WithExcluded().Service(key)
	running := slices.DeleteFunc(s.host.Checks.States(key), func(state check.State) bool {
		_, own := r.check(state)
		return !own
	})
	drains := want.Drain || got.Maintenance != ""
	return got.Origin == want.Origin && got.Drain == drains && reflect.DeepEqual(got.Registration, want.Registration) &&
		maps.Equal(got.Datacenters, want.Datacenters) && reflect.DeepEqual(got.Listing, want.Listing) && len(running) == len(r.Checks)
}

// await waits for the rest of the agent to apply a change, because clients update a check right after registering it.
func (s *Server) await(ctx context.Context, old, r registration) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()
	services := s.host.Services()
	var refused <-chan time.Time
	for {
		merged, checked := services.Changed(), s.host.Checks.Changed()
		now := services.Snapshot().WithExcluded()
		if left, _ := now.Service(source.Key(old.Definition)); r.ID == "" && left.Origin != old.origin() || r.ID != "" && s.inForce(r) {
			return nil
		}
		problem := now.Problem(r.origin())
		if refused = nil; problem != "" { // the problem may be left over from the previous attempt
			refused = time.After(time.Second)
		}
		select {
		case <-merged:
		case <-checked:
		case <-refused:
			return fail(http.StatusBadRequest, "Invalid service: %s", problem)
		case <-ctx.Done():
			return fail(http.StatusInternalServerError, "the agent is too busy to apply the change: try again")
		}
	}
}

// reap removes services whose check has been critical for longer than its deregistration timeout, until ctx is done. It
// needn't watch for changes, because a check that fails after one scan isn't due before the next.
func (s *Server) reap(ctx context.Context) {
	for next := minDeregisterAfter; retry.Sleep(ctx, next); {
		due := time.Now().Add(minDeregisterAfter)
		for key, r := range s.registered() {
			if left := s.timeLeft(r.registration); left > 0 {
				if left < time.Until(due) {
					due = time.Now().Add(left)
				}
				continue
			}
			var gone registration
			err := s.edit(ctx, key, func(r *registration) error {
				if s.timeLeft(*r) <= 0 {
					gone, *r = *r, registration{}
				}
				return nil
			})
			if ref := gone.Definition.Ref(); err == nil && gone.ID != "" {
				err = recordDeregistration(s, gone, source.Scope{Namespace: ref.Namespace, Names: []string{ref.Name}})
			}
			s.host.Log.InfoContext(ctx, "deregistering a service that has been critical for too long", slog.String("id", key), slog.Any("error", err))
		}
		next = time.Until(due)
	}
}

func (s *Server) timeLeft(r registration) time.Duration {
	left := time.Hour
	for _, state := range s.host.Checks.States(source.Key(r.Definition)) {
		if c, _ := r.check(state); c.DeregisterAfter > 0 && state.Health == catalog.HealthCritical {
			left = min(left, max(c.DeregisterAfter.Std(), minDeregisterAfter)-time.Since(state.Since))
		}
	}
	return left
}
