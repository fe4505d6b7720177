package source

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/listdiff"
)

const (
	// keptFile stores the last known state of each source.
	keptFile = "sources.json"
	// linger is how long a container's instance drains after it exits, so that data it has written still reaches the remote side.
	linger = 2 * time.Second
)

// Config configures a Set.
type Config struct {
	Log *slog.Logger
	Dir statedir.Dir
	// Sources are in priority order, which resolves conflicts between two new services. An active service
	// never loses to a new one, except over a protected port, or as described in replace.go.
	Sources []Source
	// HostClaims are the ports and sockets that the agent and proxy use.
	HostClaims []catalog.Claim
	// Exclusions, if not nil, returns the instances that the servers exclude from the mesh, by Key, each with its service's owner.
	Exclusions func() map[string]string
	// Site, if not nil, returns what decides where upstreams that specify a datacenter go.
	Site func() Site
}

// Status is the status of one source.
type Status struct {
	Name      string `json:"name"`
	Instances int    `json:"instances"`
	// Error is why the source isn't responding. Its instances remain in the meantime.
	Error string `json:"error,omitempty"`
	// Rejection names the credential and its repair, if Error is due to a rejected one.
	Rejection string `json:"rejection,omitempty"`
	// Problems list the source's workloads that are not in the mesh, and why.
	Problems []string `json:"problems,omitempty"`
}

// Snapshot is an immutable view of the active services at one point in time.
type Snapshot struct {
	// Services are sorted by Key and contain no duplicate instances. Definitions are their definitions, in the same order.
	Services    []Service
	Definitions []catalog.Definition
	// Excluded are the instances of jobs whose service belongs to another namespace. They are checked and listed, but not in the mesh.
	// They are sorted too.
	Excluded []Service
	// Replaceable are the services in files that yield to a registration, whether or not they already have.
	Replaceable []catalog.Definition
	// Departed are the services that recently lost their last port on this host.
	Departed []Departed
	// Crashes are the sources' recent crashes, newest first.
	Crashes []Crash
	Groups  []Group
	Sources []Status
}

// Service returns the instance with the given Key.
func (s *Snapshot) Service(key string) (Service, bool) {
	i, ok := s.search(key)
	if !ok {
		return Service{}, false
	}
	return s.Services[i], true
}

// Problem returns why the workload of an origin is not in the mesh, or "".
func (s *Snapshot) Problem(origin string) string {
	for _, status := range s.Sources {
		for _, problem := range status.Problems {
			if text, ok := strings.CutPrefix(problem, origin+": "); ok {
				return text
			}
		}
	}
	return ""
}

// Cgroups returns the control groups of the containers or tasks that a workload names.
func (s *Snapshot) Cgroups(w catalog.Workload) (all []string) {
	key, want, _ := strings.Cut(w.ContainerLabel, "=")
	for _, g := range s.Groups {
		value, has := g.Labels[key]
		if (w.Container == "" || w.Container == g.Container) && (w.NomadTask == "" || w.NomadTask == g.NomadTask) && (key == "" || has && value == want) {
			all = append(all, g.Cgroups...)
		}
	}
	return all
}

// Set merges a host's service sources. It is safe for concurrent use.
type Set struct {
	cfg         Config
	changed     changes.Signal
	refresh     changes.Signal
	snapshot    atomic.Pointer[Snapshot]
	retired     *retiredSet
	maintenance *maintenanceSet
	earlier     kept // saved by the previous process

	// Only merge uses the remaining fields.
	leaving  map[string]time.Time // when each lingering instance expires
	held     map[string]string    // the origin of each instance in the snapshot
	versions []versions           // parallel to Config.Sources
	// candidates and claims are memory that merge reuses.
	candidates []candidate
	claims     claims
}

// kept is the content of keptFile.
type kept struct {
	// Boot is the boot ID, used to detect a reboot, which no process or namespace survives.
	Boot   string           `json:"boot"`
	States map[string]State `json:"states"`
	// Origins record the owner of each instance, so that conflicts aren't decided again after a restart.
	Origins map[string]string `json:"origins"`
	// Departed lets connections to removed services survive a restart of the agent.
	Departed []Departed `json:"departed,omitempty"`
}

// NewSet returns a Set without services.
func NewSet(cfg Config) *Set {
	s := &Set{
		cfg: cfg, retired: newRetiredSet(cfg), maintenance: newMaintenanceSet(cfg),
		held: map[string]string{}, versions: make([]versions, len(cfg.Sources)),
	}
	s.snapshot.Store(&Snapshot{})
	return s
}

// Load activates what the sources already know, falling back to what they reported to the previous process. Call it before Run.
func (s *Set) Load() {
	data, err := s.cfg.Dir.Read(keptFile)
	if err == nil {
		err = json.Unmarshal(data, &s.earlier)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.cfg.Log.Error("ignoring the saved container and job services", slog.Any("error", err))
	}
	if boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id"); err != nil {
		s.earlier = kept{Boot: string(boot)}
	} else if s.earlier.Boot != string(boot) {
		s.earlier.Boot, s.earlier.Departed = string(boot), nil
		for name, state := range s.earlier.States { // services on other machines survive this host's reboot
			s.earlier.States[name] = State{Services: slices.DeleteFunc(state.Services, func(s Service) bool { return s.Definition.External == "" })}
		}
	}
	s.snapshot.Store(&Snapshot{Departed: s.earlier.Departed})
	s.retired.load()
	if err := s.maintenance.load(); err != nil {
		s.cfg.Log.Error("ignoring the saved maintenance modes; those in service files apply again", slog.Any("error", err))
	}
	s.merge(s.earlier.Origins)
}

// Earlier returns what a source reported to the previous process. Call it after Load.
func (s *Set) Earlier(name string) State { return s.earlier.States[name] }

// Snapshot returns the active services.
func (s *Set) Snapshot() *Snapshot { return s.snapshot.Load() }

// Definitions returns the definitions in the current Snapshot.
func (s *Set) Definitions() []catalog.Definition { return s.Snapshot().Definitions }

// Changed returns a channel that is closed when Snapshot changes. Call it before Snapshot.
func (s *Set) Changed() <-chan struct{} { return s.changed.Next() }

// Run runs the sources until ctx ends. Call it once.
func (s *Set) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	timer := time.AfterFunc(linger, s.Refresh)
	defer timer.Stop()
	signals := []changes.Source{s.refresh.Next}
	for _, one := range s.cfg.Sources {
		signals = append(signals, one.Changed)
		g.Go(func() error { return one.Run(ctx) })
	}
	g.Go(func() error {
		return changes.Follow(func(context.Context) {
			if s.merge(s.held); len(s.leaving) > 0 {
				timer.Reset(linger / 4)
			} else if gone := s.Snapshot().Departed; len(gone) > 0 {
				timer.Reset(max(time.Until(gone[0].Until), linger))
			}
		}, signals...)(ctx)
	})
	g.Go(func() error { return changes.Follow(s.save(), s.Changed)(ctx) }) // separate, so that a drain never waits for the disk
	return g.Wait()
}

func (s *Set) origins() map[string]string {
	services := s.Snapshot().Services

	all := make(map[string]string, len(services))
	for i := range services {
		all[Key(services[i].Definition)] = services[i].Origin
	}

	return all
}

func (s *Set) stateOf(one Source) State {
	state := one.State()
	if !state.Known {
		earlier := s.Earlier(one.Name())
		state.Services, state.Groups = earlier.Services, earlier.Groups
	}
	return state
}

// merge builds the next snapshot. origins maps each active instance to its origin.
func (s *Set) merge(origins map[string]string) {
	before, next := s.Snapshot(), &Snapshot{}
	excluded := s.excluded()

	var all []*candidate

	all, next.Replaceable = resolveReplacements(s.collect(next), s.retired)
	all, files := byPriority(all, origins, excluded)

	s.claims.reset(s.cfg.HostClaims, len(all))

	admitted := admission{sources: next.Sources, files: files, taken: &s.claims}

	for _, first := range all {
		c := admitted.admit(first)
		if c == nil {
			continue
		}

		if c.replaces != "" {
			s.retired.add(c.version.key)
		}

		s.maintenance.apply(c)

		if excluded(c) {
			next.Excluded = append(next.Excluded, *c.Service)
			continue
		}

		if len(c.Checks) > 0 {
			was, _ := before.Service(c.version.key)
			checks := withSince(c.Checks, was.Checks)
			c.edit().Checks = checks
		}

		admitted.active.add(c.Service)
	}

	slices.SortFunc(next.Excluded, func(a, b Service) int { return CompareKeys(&a, &b) })
	next.setServices(append(admitted.active.all, s.lingering(before, admitted.taken)...), before)
	s.maintenance.trackWorkloads(next)
	next.Departed = departed(before, next, time.Now())

	// This comes first, so that the record is on disk when the registration call returns. The next merge retries it.
	if err := errors.Join(s.retired.keys.save(), s.maintenance.save()); err != nil {
		s.cfg.Log.Error("outdated service files could apply again after a restart", slog.Any("error", err))
	}

	// Comparing the lists of services by identity spares a deep comparison up to their first difference.
	if !listdiff.Identical(before.Services, next.Services) || !reflect.DeepEqual(before, next) {
		s.snapshot.Store(next)
		s.changed.Announce()
		s.logSources(before, next)
		s.noteInstances(before, next)
	}
}

// noteInstances logs the instances that have changed, and records their origins.
func (s *Set) noteInstances(before, next *Snapshot) {
	for was, one := range Diff(before.Services, next.Services) {
		if one == nil {
			delete(s.held, Key(was.Definition))
			continue
		}

		key := Key(one.Definition)
		s.held[key] = one.Origin

		if !one.Lasting && (was == nil || was.Drain != one.Drain) {
			s.cfg.Log.Info("instance changed", slog.String("instance", key), slog.String("origin", one.Origin), slog.Bool("drains", one.Drain))
		}
	}
}

// collect returns the services of all sources, and adds the rest of their states to next. The result is valid until the next call.
func (s *Set) collect(next *Snapshot) []*candidate {
	site := s.Site()

	clear(s.candidates)
	s.candidates = s.candidates[:0]

	for i, one := range s.cfg.Sources {
		state := s.stateOf(one)

		next.Groups = append(next.Groups, state.Groups...)
		next.Crashes = newestCrashes(append(next.Crashes, state.Crashes...))
		next.Sources = append(next.Sources, Status{
			Name: one.Name(), Error: state.Error, Rejection: state.Rejection, Problems: slices.Clone(state.Problems),
		})

		s.versions[i].update(state.Services)

		for _, v := range s.versions[i].all {
			s.candidates = append(s.candidates, candidate{Service: &v.service, version: v, source: i})
		}
	}

	all := make([]*candidate, len(s.candidates))
	for i := range all {
		c := &s.candidates[i]
		s.maintenance.readFile(c)

		if len(c.Datacenters) > 0 {
			c.Service = new(site.Resolve(*c.Service))
		}

		all[i] = c
	}

	return all
}

// byPriority returns the candidates in the order in which they are admitted, and the ones from files.
func byPriority(all []*candidate, origins map[string]string, excluded func(*candidate) bool) (ordered []*candidate, files neighbors) {
	var held, replacing, others, yielding []*candidate

	locked := map[string]bool{}

	for _, c := range all {
		if c.Lasting {
			files.add(c.Service)
		}

		if c.locksOutRegistration() {
			locked[c.version.key] = true
		}

		switch key := c.version.key; {
		case excluded(c) || c.yieldsTo(files.all) || c.Registration != nil && locked[key]:
			yielding = append(yielding, c)
		case c.replaces != "": // what it inherits may be new, and must not displace an active service
			replacing = append(replacing, c)
		case origins[key] == c.Origin:
			held = append(held, c)
		default:
			others = append(others, c)
		}
	}

	return slices.Concat(held, replacing, others, yielding), files
}

// admission is the state of one merge.
type admission struct {
	sources       []Status
	files, active neighbors
	taken         *claims
}

// admit returns c or the first of its fallbacks that has no conflict, or nil. It records the results in a.sources.
func (a *admission) admit(c *candidate) *candidate {
	for ; c != nil; c = c.fallback {
		status := &a.sources[c.source]
		problem := cmp.Or(
			c.unsupported(), c.forbiddenCommand(), c.invalidInheritance(), c.protectionConflict(&a.files, &a.active),
		)
		if problem == "" {
			problem = a.taken.add(c.Service, &c.version.claims)
		}
		if problem == "" {
			status.Instances++
			return c
		}
		status.Problems = append(status.Problems, c.Origin+": "+problem)
	}
	return nil
}

// withSince returns the check states with Since set to when each status was first seen.
func withSince(checks, before []catalog.CheckState) []catalog.CheckState {
	checks = slices.Clone(checks)
	for i := range checks {
		if checks[i].Since = time.Now(); i < len(before) && before[i].Health == checks[i].Health {
			checks[i].Since = before[i].Since
		}
	}
	return checks
}

// lingering returns the instances that have just exited and haven't been replaced. It omits instances
// in the host's network, where an unrelated process could have taken the port.
func (s *Set) lingering(before *Snapshot, taken *claims) (all []*Service) {
	now, leaving := time.Now(), map[string]time.Time{}

	for i := range before.Services {
		one := &before.Services[i]
		if one.Network.Name() == "" {
			continue
		}

		key := Key(one.Definition)
		if until := cmp.Or(s.leaving[key], now.Add(linger)); now.Before(until) && taken.add(one, &instanceClaims{}) == "" {
			draining := *one
			draining.Drain, leaving[key] = true, until
			all = append(all, &draining)
		}
	}

	s.leaving = leaving

	return all
}

func (s *Set) logSources(before, next *Snapshot) {
	for i, now := range next.Sources {
		var was Status
		if i < len(before.Sources) {
			was = before.Sources[i]
		}
		log := s.cfg.Log.With(slog.String("source", now.Name))
		if now.Error != was.Error && now.Error != "" {
			log.Warn("service source is not responding; keeping its services", slog.String("cause", now.Error))
		} else if now.Error != was.Error {
			log.Info("service source is responding again")
		}
		for _, problem := range now.Problems {
			if !slices.Contains(was.Problems, problem) {
				log.Error("cannot add a workload to the mesh", slog.String("problem", problem))
			}
		}
	}
}

// save returns a function that saves the sources' states for the next process.
func (s *Set) save() func(context.Context) {
	var saved []byte
	return func(ctx context.Context) {
		keep := kept{Boot: s.earlier.Boot, States: map[string]State{}, Departed: s.Snapshot().Departed}
		for _, one := range s.cfg.Sources {
			state := s.stateOf(one)
			all := state.Services

			state.Services = nil
			for i := range all {
				if !all[i].Lasting {
					state.Services = append(state.Services, all[i])
				}
			}
			if len(state.Services)+len(state.Groups) > 0 {
				keep.States[one.Name()] = state
			}
		}

		if len(keep.States) > 0 {
			keep.Origins = s.origins()
		}
		data, err := json.Marshal(keep)
		if slices.Equal(data, saved) || saved == nil && len(keep.States)+len(keep.Departed)+len(s.earlier.States)+len(s.earlier.Departed) == 0 {
			return
		}
		if saved = data; err == nil {
			err = s.cfg.Dir.Write(keptFile, data)
		}
		if err != nil {
			s.cfg.Log.ErrorContext(ctx, "cannot save container and job services to disk", slog.Any("error", err))
		}
	}
}
