package source

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// WithExcluded returns a snapshot whose Services include the excluded ones. Use it only to check, register and list instances.
func (s *Snapshot) WithExcluded() *Snapshot {
	if len(s.Excluded) == 0 {
		return s
	}

	all := *s
	all.Excluded = nil
	all.setServices(slices.Concat(s.Services, s.Excluded))

	return &all
}

// IsExcluded reports whether an instance is in Excluded.
func (s *Snapshot) IsExcluded(one Service) bool {
	return one.Foreign() && slices.ContainsFunc(s.Excluded, func(other Service) bool { return compareKeys(one, other) == 0 })
}

// setServices sorts services in place, and makes them the snapshot's Services and Definitions.
func (s *Snapshot) setServices(services []Service) {
	slices.SortFunc(services, compareKeys)

	var definitions []catalog.Definition
	for _, one := range services {
		definitions = append(definitions, one.Definition)
	}

	s.Services, s.Definitions = services, definitions
}

func compareKeys(a, b Service) int { return cmp.Compare(Key(a.Definition), Key(b.Definition)) }

// Foreign reports whether the instance belongs to a Nomad job outside its service's namespace.
func (s Service) Foreign() bool { return s.Tenancy.Foreign(s.Definition.Ref()) }

// Refresh merges the sources again. Call it when the result of Config.Exclusions or Config.Site has changed.
func (s *Set) Refresh() { s.refresh.Announce() }

// excluded returns a function that reports whether the servers currently exclude an instance from the mesh.
func (s *Set) excluded() func(Service) bool {
	var owners map[string]string
	if s.cfg.Exclusions != nil {
		owners = s.cfg.Exclusions()
	}

	return func(one Service) bool {
		_, listed := owners[Key(one.Definition)]
		return listed && one.Foreign()
	}
}

// yieldsTo reports whether s is a foreign instance of a service that one of the files defines. It must not keep the file's instance out
// by holding its ID or its port, because the servers would then never learn of the file.
func (s Service) yieldsTo(files []Service) bool {
	return s.Foreign() && slices.ContainsFunc(files, func(file Service) bool { return file.Definition.Ref() == s.Definition.Ref() })
}
