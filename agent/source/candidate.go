package source

import "github.com/meshd/meshd/internal/listdiff"

// A version is a service as its source reported it, with what merge derives from it. It lasts until the source changes the service, so
// merge neither copies nor parses an unchanged one.
type version struct {
	key string
	// marked is the result of Service.marked, and setsMaintenance is set if maintenanceSet.readFile has something to read.
	marked, setsMaintenance bool
	claims                  instanceClaims
	service                 Service
}

func newVersion(s *Service) *version {
	return &version{key: Key(s.Definition), marked: s.marked(), setsMaintenance: setsMaintenance(s), service: *s}
}

// versions are the services of one source. The zero value has none.
type versions struct {
	reported []Service
	all      []*version // parallel to reported
}

// update applies the source's current services. They need not be sorted, but fewer versions are replaced if they are.
func (v *versions) update(reported []Service) {
	if listdiff.Identical(v.reported, reported) {
		return
	}

	removed, added := map[*Service]bool{}, map[*Service]bool{}
	for old, s := range Diff(v.reported, reported) {
		removed[old], added[s] = true, true
	}

	next, kept := make([]*version, len(reported)), 0

	for i := range reported {
		if added[&reported[i]] {
			next[i] = newVersion(&reported[i])
			continue
		}

		for removed[&v.reported[kept]] {
			kept++
		}

		next[i] = v.all[kept]
		kept++
	}

	v.reported, v.all = reported, next
}

// A candidate is a service that competes for a place in the next snapshot.
type candidate struct {
	// Service is shared with other merges. Modify only the result of edit, and never its Key.
	*Service

	version *version
	source  int // index into Config.Sources
	// replaces is the origin of the file that the service replaces, if any.
	replaces string
	// fallback, if not nil, is tried if the service is rejected.
	fallback *candidate
}

// edit gives the candidate a shallow copy of its service, and returns it.
func (c *candidate) edit() *Service {
	c.Service = new(*c.Service)

	return c.Service
}
