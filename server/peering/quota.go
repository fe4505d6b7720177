package peering

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// headroomDivisor sets the room that a withheld service needs beyond its own size, so that it doesn't flap at the limit.
const headroomDivisor = 10

// A footprint is an amount of what a peer limits: services or instances, and the bytes of their JSON.
type footprint struct{ count, bytes int }

func (f footprint) plus(other footprint) footprint {
	return footprint{f.count + other.count, f.bytes + other.bytes}
}

func (f footprint) minus(other footprint) footprint {
	return footprint{f.count - other.count, f.bytes - other.bytes}
}

func (f footprint) within(limit footprint) bool {
	return f.count <= limit.count && f.bytes <= limit.bytes
}

// A quota chooses the services to withhold from a peer, so that the others stay within the peer's limit.
type quota struct {
	limit footprint
	used  footprint // by the services that aren't withheld

	sizes    map[catalog.Name]footprint
	withheld map[catalog.Name]bool
}

func newQuota(limit footprint) *quota {
	return &quota{limit: limit, sizes: map[catalog.Name]footprint{}, withheld: map[catalog.Name]bool{}}
}

// set records a service's size, which is zero if it is gone. It takes effect with the next settle.
func (q *quota) set(name catalog.Name, size footprint) {
	if !q.withheld[name] {
		q.used = q.used.minus(q.sizes[name]).plus(size)
	}

	q.sizes[name] = size
	if size == (footprint{}) {
		delete(q.sizes, name)
	}
}

// settle withholds services until the rest fit, and readmits those that fit again. It returns the ones whose state changed.
// It withholds the services with the lowest priority first, and among those the largest.
func (q *quota) settle(priority func(catalog.Name) int) map[catalog.Name]bool {
	changed := map[catalog.Name]bool{}

	order := func(a, b catalog.Name) int {
		return cmp.Or(
			cmp.Compare(priority(a), priority(b)), cmp.Compare(q.share(b), q.share(a)),
			strings.Compare(a.Namespace, b.Namespace), strings.Compare(a.Name, b.Name))
	}

	if !q.used.within(q.limit) {
		for _, name := range slices.SortedFunc(maps.Keys(q.sizes), order) {
			if !q.withheld[name] && !q.used.within(q.limit) {
				q.withheld[name], changed[name] = true, true
				q.used = q.used.minus(q.sizes[name])
			}
		}
	}

	fits := func(name catalog.Name) bool {
		need := q.sizes[name]
		if need == (footprint{}) {
			return true
		}

		if !changed[name] {
			need = need.plus(footprint{need.count / headroomDivisor, need.bytes / headroomDivisor})
		}

		return q.used.plus(need).within(q.limit)
	}

	var candidates []catalog.Name
	for name := range q.withheld {
		if fits(name) {
			candidates = append(candidates, name)
		}
	}

	slices.SortFunc(candidates, order)

	for _, name := range slices.Backward(candidates) {
		if !fits(name) {
			continue
		}

		delete(q.withheld, name)
		q.used = q.used.plus(q.sizes[name])

		if changed[name] { // withholding a later service made room for it
			delete(changed, name)
		} else {
			changed[name] = true
		}
	}

	return changed
}

// share returns the largest fraction of a limit that a service needs.
func (q *quota) share(name catalog.Name) float64 {
	size := q.sizes[name]

	return max(float64(size.count)/float64(q.limit.count), float64(size.bytes)/float64(q.limit.bytes))
}

// summarize returns the status for a set of withheld services. Its example is a stable choice, because it is stored.
func summarize(withheld map[catalog.Name]bool) state.Withheld {
	summary := state.Withheld{Count: len(withheld)}

	for name := range withheld {
		if text := name.Short(); summary.Example == "" || text < summary.Example {
			summary.Example = text
		}
	}

	return summary
}
