package source

import (
	"bytes"
	"cmp"
	"iter"
	"sort"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
)

// Diff yields the old and the new version of each instance that differs between two lists of services, which are sorted by Key. The old
// version of a new instance is nil, and so is the new version of a removed one. Neither may be modified.
func Diff(before, after []Service) iter.Seq2[*Service, *Service] {
	return listdiff.Sorted(before, after, CompareKeys)
}

// CompareKeys orders services by Key.
func CompareKeys(a, b *Service) int { return CompareDefinitions(&a.Definition, &b.Definition) }

// CompareDefinitions orders definitions by Key.
func CompareDefinitions(a, b *catalog.Definition) int {
	var first, second [keyBuffer]byte

	return bytes.Compare(appendKey(first[:0], a), appendKey(second[:0], b))
}

// keyBuffer is enough for most keys, which then need no allocation.
const keyBuffer = 128

func appendKey(key []byte, d *catalog.Definition) []byte {
	key = append(append(key, cmp.Or(d.Namespace, catalog.DefaultNamespace)...), '/')
	key = append(append(key, d.Name...), '/')

	return append(key, cmp.Or(d.ID, d.Name)...)
}

// HasPorts reports whether a definition has any port.
func HasPorts(d *catalog.Definition) bool { return d.Port != 0 || len(d.Ports) > 0 }

// search returns the index of the first instance whose Key is not less than key.
func (s *Snapshot) search(key string) (int, bool) {
	return sort.Find(len(s.Services), func(i int) int {
		var buffer [keyBuffer]byte

		return bytes.Compare([]byte(key), appendKey(buffer[:0], &s.Services[i].Definition))
	})
}

// Instances returns the instances of a service, which is given as "namespace/service".
func (s *Snapshot) Instances(service string) []Service {
	first, _ := s.search(service + "/")
	end, _ := s.search(service + string(rune('/'+1)))

	return s.Services[first:end]
}
