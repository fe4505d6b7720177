package consulapi

import (
	"context"
	"encoding/json"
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
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/platform/consul"
)

const (
	// registrationsFile persists registrations across reboots, as Consul does.
	registrationsFile = "consul-api.json"
	maxRegistrations  = 1024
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
	return slices.ContainsFunc(r.Checks, func(c consul.Check) bool { return c.ID == id })
}

func (r *registration) removeCheck(id string) {
	r.Checks = slices.DeleteFunc(slices.Clone(r.Checks), func(c consul.Check) bool { return c.ID == id })
}

// Load restores the previous process's registrations. Call it before Run.
func (s *Server) Load() {
	_ = s.host.Dir.Remove("consul-names.json") // an obsolete cache, which is harmless if it stays

	var kept map[string]registration
	data, err := s.host.Dir.Read(registrationsFile)
	if err == nil {
		err = json.Unmarshal(data, &kept)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		kept = nil
		s.host.Log.Error("ignoring the saved Consul API registrations; applications must register again", slog.Any("error", err))
	}
	// A stored file may list Nomad's sidecars, whose upstreams must not be opened on the host.
	maps.DeleteFunc(kept, func(_ string, r registration) bool { return r.Sidecar && isNomadID(r.ID) })
	for key, r := range kept {
		r.Tenancy = s.host.NomadConfig.Tenancy(r.Tenancy.NomadNamespace) // nomad.namespaces may have changed
		kept[key] = r
	}
	s.NodeChecks.load()
	s.saved.load()
	s.dormant = loadMirrors(s)
	s.set(kept)
	if s.kv.consul != nil {
		s.kv.consul.Load()
	}
}

func (s *Server) registered() map[string]registration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.registrations
}

func (s *Server) set(all map[string]registration) {
	s.mu.Lock()
	s.registrations = all
	s.mu.Unlock()
	s.publish()
}

func (s *Server) publish() {
	s.mu.Lock()
	defer s.mu.Unlock()
	var state source.State
	for _, key := range slices.Sorted(maps.Keys(s.registrations)) {
		r := s.registrations[key]
		state.Services = append(state.Services, r.source())
		for _, text := range r.Unserved {
			state.Problems = append(state.Problems, r.origin()+" is listed, but "+text)
		}
	}
	state.Problems = append(state.Problems, s.kv.problems()...)
	s.Publish(state)
}

func (s *Server) store(all map[string]registration) error {
	data, err := json.Marshal(all)
	if err == nil {
		err = s.host.Dir.Write(registrationsFile, data)
	}
	if err == nil {
		s.set(all)
	}
	return err
}

// admit rejects a registration that is invalid or that would displace an active service.
func (s *Server) admit(r registration, others map[string]registration) error {
	held := 0
	for _, other := range others {
		if other.Definition.Namespace == r.Definition.Namespace {
			held++
		}
	}
	if !fair.Admits(held, len(others), maxRegistrations) {
		return fail(http.StatusTooManyRequests, "too many services are registered on this agent (%d)", len(others))
	}
	for _, other := range others {
		if err := r.checkIDConflict(&other); err != nil {
			return err
		}
	}
	if err := r.validate(); err != nil {
		return err
	}
	service := s.host.Services().Site().Resolve(r.source())
	own := service.Definition.Claims()
	for _, other := range s.host.Services().Snapshot().Services {
		if other.Origin == r.origin() || other.Network.Name() != "" || service.Replaces(other) {
			continue
		}
		if err := claimConflict(own, other.Definition.Claims(), other.Origin); err != nil {
			return err
		}
	}
	return nil
}

func (r *registration) checkIDConflict(other *registration) error {
	for _, c := range r.Checks {
		if other.hasCheck(c.ID) && other.Definition.Namespace == r.Definition.Namespace {
			return fail(http.StatusBadRequest, "Invalid check %q: another service has a check with this ID", c.ID)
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

// reap removes services whose check has been critical for longer than its deregistration timeout.
func (s *Server) reap(ctx context.Context) {
	var due changes.Signal
	timer := time.AfterFunc(time.Hour, due.Announce)
	defer timer.Stop()
	_ = changes.Follow(func(ctx context.Context) {
		next := time.Hour
		for key, r := range s.registered() {
			if left := s.timeLeft(r); left > 0 {
				next = min(next, left)
				continue
			}
			next = min(next, minDeregisterAfter) // in case it fails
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
		timer.Reset(next)
	}, due.Next, s.Changed, s.host.Checks.Changed)(ctx)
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
