package source

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
)

// WithExcluded returns a snapshot whose Services include the excluded ones. Use it only to check, register and list instances.
func (s *Snapshot) WithExcluded() *Snapshot {
	if len(s.Excluded) == 0 {
		return s
	}

	all := *s
	all.Excluded = nil
	return all.With(s.Excluded)
}

// With returns a snapshot that also has some other instances.
func (s *Snapshot) With(others []Service) *Snapshot {
	var services []*Service

	for _, list := range [][]Service{s.Services, others} {
		for i := range list {
			services = append(services, &list[i])
		}
	}

	all := *s
	all.setServices(services, s)

	return &all
}

// IsExcluded reports whether an instance is in Excluded.
func (s *Snapshot) IsExcluded(one Service) bool {
	return one.Foreign() && slices.ContainsFunc(s.Excluded, func(other Service) bool { return CompareKeys(&one, &other) == 0 })
}

// setServices sorts services in place, and makes them the snapshot's Services and Definitions. Unchanged ones are taken from an earlier
// snapshot, which makes them cheap to compare. So are the lists if nothing has changed.
func (s *Snapshot) setServices(services []*Service, before *Snapshot) {
	slices.SortFunc(services, CompareKeys)

	old, unchanged := before.Services, 0

	for i, one := range services {
		for len(old) > 0 && CompareKeys(&old[0], one) < 0 {
			old = old[1:]
		}

		if len(old) > 0 && listdiff.Equal(&old[0], one) {
			services[i], old = &old[0], old[1:]
			unchanged++
		}
	}

	if unchanged == len(services) && unchanged == len(before.Services) {
		s.Services, s.Definitions = before.Services, before.Definitions
		return
	}

	s.Services = slices.Grow([]Service(nil), len(services))
	s.Definitions = slices.Grow([]catalog.Definition(nil), len(services))

	for _, one := range services {
		s.Services, s.Definitions = append(s.Services, *one), append(s.Definitions, one.Definition)
	}

	s.Services, s.Definitions = slices.Clip(s.Services), slices.Clip(s.Definitions)
}

// Foreign reports whether the instance belongs to a Nomad job outside its service's namespace.
func (s Service) Foreign() bool { return s.Tenancy.Foreign(s.Definition.Ref()) }

// Refresh merges the sources again. Call it when the result of Config.Exclusions or Config.Site has changed.
func (s *Set) Refresh() { s.refresh.Announce() }

// excluded returns a function that reports whether the servers currently exclude an instance from the mesh.
func (s *Set) excluded() func(*candidate) bool {
	var owners map[string]string
	if s.cfg.Exclusions != nil {
		owners = s.cfg.Exclusions()
	}

	return func(c *candidate) bool {
		_, listed := owners[c.version.key]

		return listed && c.Foreign()
	}
}

// yieldsTo reports whether c is a foreign instance of a service that one of the files defines. It must not keep the file's instance out
// by holding its ID or its port, because the servers would then never learn of the file.
func (c *candidate) yieldsTo(files []*Service) bool {
	service := c.Definition.Ref()

	return c.Tenancy.Foreign(service) && slices.ContainsFunc(files, func(file *Service) bool { return file.Definition.Ref() == service })
}
