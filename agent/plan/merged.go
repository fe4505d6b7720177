package plan

import (
	"cmp"
	"maps"
	"slices"
	"sort"
	"strings"

	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
)

// merged is one list of the plan, to which each section contributes a sorted list. Elements of different sections must be equal if they
// have the same name, as the listeners of a shared network are. The zero value is empty.
type merged[T any] struct {
	list []T
	// users counts the sections that have each name.
	users map[string]int
	// edits has the names that were touched since the last commit, and their new elements if there are any.
	edits map[string]*T
}

func listenerName(l *proxy.Listener) string { return l.Name }
func inboundName(in *proxy.Inbound) string  { return in.ServerName }
func clusterName(c *proxy.Cluster) string   { return c.Name }

// policyName sorts like catalog.Name.Compare.
func policyName(p *proxy.Policy) string { return p.Service.Namespace + "\x00" + p.Service.Name }

// replace replaces the elements of one section.
func (m *merged[T]) replace(before, after []T, name func(*T) string) {
	for old, current := range listdiff.Sorted(before, after, func(a, b *T) int { return strings.Compare(name(a), name(b)) }) {
		if m.users == nil {
			m.users = map[string]int{}
		}

		if m.edits == nil {
			m.edits = map[string]*T{}
		}

		key := name(cmp.Or(current, old))
		m.edits[key] = cmp.Or(current, m.edits[key])

		if old == nil {
			m.users[key]++
		} else if current == nil {
			m.users[key]--
		}
	}
}

// commit returns the list with all edits. It is the previous list if they change nothing.
func (m *merged[T]) commit(name func(*T) string) []T {
	var next []T

	copied := 0 // next is nil, or stands for m.list[:copied]

	for _, key := range slices.Sorted(maps.Keys(m.edits)) {
		at, found := sort.Find(len(m.list), func(i int) int { return strings.Compare(key, name(&m.list[i])) })
		edit, used := m.edits[key], m.users[key] > 0

		if used && (edit == nil || found && listdiff.Equal(edit, &m.list[at])) {
			continue
		}

		if next == nil {
			next = make([]T, 0, len(m.users))
		}

		next, copied = append(next, m.list[copied:at]...), at
		if found {
			copied++
		}

		if used {
			next = append(next, *edit)
		} else {
			delete(m.users, key)
		}
	}

	m.edits = nil

	if next != nil {
		m.list = slices.Clip(append(next, m.list[copied:]...))
	}

	if len(m.list) == 0 {
		return nil
	}

	return m.list
}
