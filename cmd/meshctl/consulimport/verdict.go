package consulimport

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// maxDifferences limits each list of differences, since one wrong wildcard can produce millions. maxCallers limits
// the different outcomes that are listed for one name.
const maxDifferences, maxCallers = 1000, 20

// A Verdict is the result of Verify.
type Verdict struct {
	// Match is true if nothing differs, not even in an accepted way.
	Match bool `json:"match"`
	Pairs int  `json:"pairs"`
	// Requests is the number of authorization decisions that were compared.
	Requests int `json:"requests"`
	// Different is the number of pairs whose intentions decide differently at the destination's own instances.
	// Differences has one example request for each of the first 1000.
	Different   int        `json:"different"`
	Differences []Decision `json:"differences"`
	// DifferentOutcomes is the number of pairs whose calls end differently once routes, subsets, failover and service
	// files are considered. Outcomes has examples.
	DifferentOutcomes int                 `json:"different_outcomes"`
	Outcomes          []OutcomeDifference `json:"outcomes"`
	// Calls names the differences that Differences and Outcomes have examples of. Unknowns are all others.
	Calls    []Unknown `json:"calls"`
	Unknowns []Unknown `json:"unknowns"`
	// Accepted are the accepted names that were found, and NotFound are the rest.
	Accepted []string `json:"accepted"`
	NotFound []string `json:"accepted_not_found"`
}

// Failed reports whether there is a difference that wasn't accepted.
func (v Verdict) Failed() bool { return v.Different+v.DifferentOutcomes+len(v.Unknowns) > 0 }

// Named returns the differences that weren't accepted.
func (v Verdict) Named() []Unknown { return slices.Concat(v.Calls, v.Unknowns) }

// Unsafe returns the differences that weren't accepted, and that could admit other callers or send calls elsewhere.
func (v Verdict) Unsafe() []Unknown {
	return slices.DeleteFunc(v.Named(), func(u Unknown) bool { return !u.Unsafe })
}

func (v Verdict) droppedAuthorization() (count int) {
	for _, u := range v.Unknowns {
		if u.DroppedAuthorization {
			count++
		}
	}
	return count
}

// Summary describes the verdict in one line.
func (v Verdict) Summary() string {
	if v.Match {
		return fmt.Sprintf("destinations and authorization decisions match for all %d service pairs", v.Pairs)
	}
	var parts []string
	add := func(applies bool, format string, args ...any) {
		if applies {
			parts = append(parts, fmt.Sprintf(format, args...))
		}
	}
	dropped := v.droppedAuthorization()
	add(!v.Failed(), "no new differences in %d service pairs", v.Pairs)
	add(v.Different > 0, "authorization decisions differ for %d of %d service pairs", v.Different, v.Pairs)
	add(v.DifferentOutcomes > 0, "outcomes differ for %d of %d service pairs", v.DifferentOutcomes, v.Pairs)
	add(dropped > 0, "%d authorization setting(s) dropped", dropped)
	add(len(v.Unknowns) > dropped, "%d setting(s) differ or could not be compared", len(v.Unknowns)-dropped)
	add(len(v.Accepted) > 0, "%d difference(s) accepted", len(v.Accepted))
	return strings.Join(parts, "; ")
}

// Row returns the source, destination, request and both decisions as text.
func (d Decision) Row() []string {
	return []string{catalog.WithPeer(d.Peer, d.Source.Short()), d.Destination.Short(), d.Request.String(), d.Consul, d.Mesh}
}

// Mark returns "!" for dropped authorization, and otherwise "?".
func (u Unknown) Mark() string {
	if u.DroppedAuthorization {
		return "!"
	}
	return "?"
}

func (u Unknown) String() string {
	return printable(strings.TrimSuffix(u.Where+", "+u.Field, ", ") + ": " + u.Text)
}
