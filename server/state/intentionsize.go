package state

import (
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// Limits on the JSON of the intentions for one destination. Released agents accept 64 MiB in one update, which includes a copy of the
// wildcard intentions for each of their services.
const (
	maxServiceIntentions  = 32 << 20
	maxWildcardIntentions = 4 << 20
)

// ErrIntentionSize is wrapped when a write would make a destination's intentions too large for its hosts.
var ErrIntentionSize = errors.New("intentions are too large")

// intentionBytes marks the counters that are kept for each destination instead of each namespace.
var intentionBytes = &quota{noun: "bytes of intentions"}

type intentionEntry = entry[intentions.Key, intentions.Intention]

func destinationOf(key intentions.Key) catalog.Name {
	return catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
}

func sizeCounter(destination catalog.Name) counter {
	return counter{destination.String(), intentionBytes}
}

// intentionGrowth describes how a transaction changes the intentions for one destination.
type intentionGrowth struct {
	bytes int
	// limited is set if anything but a plain deny has grown, and allows if that was more than its deny rules.
	limited, allows bool
}

func (g intentionGrowth) check(destination catalog.Name, size, limit int) error {
	if !g.allows {
		limit += limit / 4 // reserved for deny rules
	}
	if size <= limit {
		return nil
	}

	return fmt.Errorf("%w: %s would have %d KiB, but the limit is %d KiB", ErrIntentionSize, destination.Short(), (size-1)>>10+1, limit>>10)
}

// CheckIntentionSizes returns an error that wraps ErrIntentionSize if the pending writes grow a destination's intentions beyond their
// limit. It never rejects a deletion, a deny without rules, or a change that frees as much as it adds. Concurrent writers can overshoot
// the limit, which leaves a margin for that.
func (tx *Tx) CheckIntentionSizes() error {
	growth := intentionGrowthOf(tx)
	sizeOf := func(destination catalog.Name) int {
		return tx.base.usage(sizeCounter(destination)) + growth[destination].bytes
	}

	limited := maps.Clone(growth)
	maps.DeleteFunc(limited, func(_ catalog.Name, g intentionGrowth) bool { return !g.limited || g.bytes <= 0 })
	if len(limited) == 0 {
		return nil
	}

	for _, destination := range slices.SortedFunc(maps.Keys(limited), catalog.Name.Compare) {
		limit := maxServiceIntentions
		if destination.Name == anyName {
			limit = maxWildcardIntentions
		}
		if err := limited[destination].check(destination, sizeOf(destination), limit); err != nil {
			return err
		}
	}
	return nil
}

func intentionGrowthOf(tx *Tx) map[catalog.Name]intentionGrowth {
	growth := map[catalog.Name]intentionGrowth{}

	for _, path := range tx.tables[Intentions.Kind()].keys {
		var key intentions.Key
		var before, after Record[intentions.Intention]
		if e, ok := tx.base.lookup(path).(*intentionEntry); ok {
			key, before = e.key, e.Record
		}
		if e, ok := tx.writes[path].entry.(*intentionEntry); ok {
			key, after = e.key, e.Record
		}

		g := growth[destinationOf(key)]
		added := len(after.Raw) - len(before.Raw)
		g.bytes += added

		if added > 0 && !isPlainDeny(after.Value) {
			g.limited = true
			g.allows = g.allows || !onlyAddsDenies(before.Value, after.Value)
		}
		growth[destinationOf(key)] = g
	}
	return growth
}

func isPlainDeny(i intentions.Intention) bool {
	return i.Action == intentions.Deny && i.JWT == nil && i.Observe == nil && len(i.Temporary) == 0
}

// onlyAddsDenies reports whether an intention allows nothing, or has gained rules but none that allow.
func onlyAddsDenies(before, after intentions.Intention) bool {
	allowRules := func(i intentions.Intention) []intentions.Rule {
		var rules []intentions.Rule
		for _, phase := range i.Phases() {
			if phase.Action == intentions.Allow {
				rules = append(rules, intentions.Rule{Action: intentions.Allow})
			}
			rules = append(rules, phase.Rules...)
		}
		return slices.DeleteFunc(rules, func(r intentions.Rule) bool { return r.Action == intentions.Deny })
	}

	return allowsNothing(&after) || len(after.Rules) > len(before.Rules) && reflect.DeepEqual(allowRules(before), allowRules(after))
}
