package registry

import (
	"fmt"
	"log/slog"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
)

// decide puts the candidates into effect, except for invalid ones and those that claim a port, socket or name held by another file.
func (r *Registry) decide(candidates map[string]version) {
	names := slices.Sorted(maps.Keys(candidates))
	chosen := make(map[string]version, len(names))
	problems := map[string][]string{}
	for _, name := range names {
		chosen[name] = candidates[name]
		if err := candidates[name].err; err != nil {
			chosen[name] = r.files[name].running
			problems[name] = strings.Split(err.Error(), "\n")
		}
	}
	// A running version never loses, so every round reverts one file to its running version. That guarantees termination.
	contested := r.contestedClaims(chosen)
	for range names {
		loser, problem := r.conflict(names, chosen, contested)
		if loser == "" {
			break
		}
		chosen[loser] = r.files[loser].running
		problems[loser] = append(problems[loser], problem)
	}
	for _, name := range names {
		f := r.files[name]
		switch {
		case f.settling:
		case problems[name] == nil:
			f.running, f.rejected, f.problems = chosen[name], version{}, nil
			if f.running.equal(candidates[name]) {
				f.since = time.Time{}
			}
		default:
			r.reject(name, f, candidates[name], problems[name])
		}
		if !f.running.exists && !candidates[name].exists && !f.settling {
			delete(r.files, name)
		}
	}
}

// reject records why a version was rejected, and logs it once.
func (r *Registry) reject(name string, f *file, v version, problems []string) {
	if !slices.Equal(f.problems, problems) {
		for _, p := range problems {
			r.cfg.Log.Error("invalid service definition; keeping the previous version", slog.String("file", name), slog.String("problem", p),
				slog.Bool("runs_earlier_version", f.running.exists))
		}
	}
	f.rejected, f.problems = v, problems
}

// claim is one claim of the nth definition of a file.
type claim struct {
	*catalog.Claim
	file     string
	n        int
	priority priority
}

// priority decides which of two conflicting claims is kept: the higher one.
type priority int

const (
	newClaim   priority = iota
	movedClaim          // held by the same instance through another file
	heldClaim           // held by the same instance through this file
	hostClaim           // held by the agent or proxy
)

// contestedClaims returns the resources that the new versions claim, each with the running versions' claims to it.
func (r *Registry) contestedClaims(chosen map[string]version) map[string][]claim {
	contested := map[string][]claim{}

	for name, v := range chosen {
		if v.equal(r.files[name].running) {
			continue
		}

		for _, claims := range v.claims {
			for _, c := range claims {
				contested[c.At()] = nil
			}
		}
	}

	for name, f := range r.files {
		for n := range f.running.definitions {
			for i := range f.running.claims[n] {
				c := &f.running.claims[n][i]
				if others, ok := contested[c.At()]; ok {
					contested[c.At()] = append(others, claim{Claim: c, file: name, n: n})
				}
			}
		}
	}

	return contested
}

// priorityOf returns the priority of one of d's claims. running are the current claims to the same resource. An instance that
// moved to another file is recognized by its whole definition, because a different instance may have the same name.
func (r *Registry) priorityOf(c claim, d *catalog.Definition, running []claim) priority {
	best := newClaim
	for _, o := range running {
		switch {
		case !o.Same(*c.Claim):
		case o.file == c.file:
			return heldClaim
		case !c.IsInstance() || reflect.DeepEqual(d, &r.files[o.file].running.definitions[o.n]):
			best = movedClaim
		}
	}
	return best
}

// conflict finds two files that claim the same host resource. The loser is the file with the lower priority or, if both are
// new, the one whose name sorts later. Two conflicting files that an older agent already accepted both stay in effect.
func (r *Registry) conflict(names []string, chosen map[string]version, contested map[string][]claim) (loser, problem string) {
	// fresh is the part of taken that has the priority newClaim.
	taken, fresh := make(map[string][]claim, len(names)), map[string][]claim{}
	for _, c := range r.cfg.HostClaims {
		taken[c.At()] = append(taken[c.At()], claim{Claim: &c, priority: hostClaim})
	}
	for _, name := range names {
		v := chosen[name]
		isRunning := v.equal(r.files[name].running)
		for n := range v.definitions {
			for i := range v.claims[n] {
				c := claim{Claim: &v.claims[n][i], file: name, n: n, priority: heldClaim}
				running, isContested := contested[c.At()]
				if !isContested && !c.IsInstance() {
					continue
				}
				if !isRunning {
					c.priority = r.priorityOf(c, &v.definitions[n], running)
				}
				rivals := taken[c.At()]
				if c.priority > newClaim && !c.IsInstance() {
					rivals = fresh[c.At()]
				}
				for _, o := range rivals {
					if o.file == name || c.Clash(*o.Claim, o.file) == nil {
						continue
					}
					if o.priority < c.priority {
						o, c = c, o
					}
					return c.file, manifest.Locate(c.file, chosen[c.file].data, c.n, c.Clash(*o.Claim, o.file)).Error()
				}
				taken[c.At()] = append(taken[c.At()], c)
				if c.priority == newClaim {
					fresh[c.At()] = append(fresh[c.At()], c)
				}
			}
		}
	}
	return r.nodeCheckConflict(names, chosen)
}

// nodeCheckConflict is like conflict for two files that define the same node check. A file that already runs it keeps it.
func (r *Registry) nodeCheckConflict(names []string, chosen map[string]version) (loser, problem string) {
	owners := map[string]string{}

	for _, name := range names {
		for _, c := range chosen[name].nodeChecks {
			winner, taken := owners[c.Name]
			if !taken {
				owners[c.Name] = name
				continue
			}

			loser = name
			if slices.ContainsFunc(r.files[name].running.nodeChecks, func(own catalog.Check) bool { return own.Name == c.Name }) {
				winner, loser = loser, winner
			}

			return loser, fmt.Sprintf("%s: node check %q is also defined in %s: rename one of them", loser, c.Name, winner)
		}
	}

	return "", ""
}
