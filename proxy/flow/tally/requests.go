package tally

import (
	"fmt"
	"strings"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
)

// A match is the result of applying a filter to a row. The result for several filters is the lowest one.
type match uint8

const (
	mismatch match = iota
	// undecided means that the row wasn't recorded in enough detail.
	undecided
	matched
)

func matchIf(condition bool) match {
	if condition {
		return matched
	}

	return mismatch
}

// requestFilter selects rows by status, method and path.
type requestFilter struct {
	low, high    int // status codes, or 0 for any
	method, path string
}

func newRequestFilter(w flow.Window) requestFilter {
	low, high := w.StatusRange()

	return requestFilter{low: low, high: high, method: strings.ToUpper(w.Method), path: w.Path}
}

func (f requestFilter) matchStatus(k *Key) match {
	switch {
	case f.high == 0:
		return matched
	case int(k.Class) != f.low/100:
		return mismatch
	case f.low != f.high: // the whole class
		return matched
	case k.Status == 0:
		return undecided
	default:
		return matchIf(int(k.Status) == f.low)
	}
}

func (f requestFilter) matchEndpoint(call *flow.Call) match {
	switch {
	case f.method == "" && f.path == "":
		return matched
	case call.Destination.IsZero(): // the proxy had no room to count it separately
		return undecided
	case call.Method == "":
		return mismatch
	}

	method := matchIf(f.method == "" || call.Method == f.method)
	if method == mismatch && call.Method == Any {
		method = undecided
	}

	return min(method, matchPrefix(call.Path, f.path))
}

// matchPrefix reports whether a template starts with prefix. It is undecided if only some of the paths behind a placeholder do.
func matchPrefix(template, prefix string) match {
	if strings.HasPrefix(template, prefix) {
		return matched
	}

	for {
		segment, templateTail, templateContinues := strings.Cut(template, "/")
		wanted, prefixTail, prefixContinues := strings.Cut(prefix, "/")

		switch {
		case segment == Rest:
			return undecided
		case !prefixContinues && (strings.HasPrefix(segment, wanted) || mayStandFor(segment, wanted)):
			return undecided
		case !prefixContinues, !templateContinues, segment != wanted && !mayStandFor(segment, wanted):
			return mismatch
		}

		template, prefix = templateTail, prefixTail
	}
}

// mayStandFor reports whether a template's segment is a placeholder that can hide a segment starting with text.
func mayStandFor(segment, text string) bool {
	switch segment {
	case Number:
		return strings.Trim(text, "0123456789") == ""
	case UUID:
		return len(text) >= len("01234567") && strings.Trim(text, "0123456789abcdefABCDEF-") == ""
	case Segment:
		return !strings.HasPrefix(text, "{")
	default:
		return false
	}
}

// condense clears the parts of a host's row that don't affect the report, so that fewer rows are sent. It keeps the rows that don't
// match, because the choice between the callers' and the destination's counts depends on the totals.
func (f requestFilter) condense(group flow.View, k *Key) {
	if k.Method == "" {
		return
	}

	switch f.matchEndpoint(&k.Call) {
	case mismatch:
		k.Method, k.Path, k.Upgrade = "", "", ""
	case matched:
		if group != flow.ByCall && group != flow.ByEndpoint {
			k.Method, k.Path, k.Upgrade = f.method, f.path, ""
			if k.Method == "" {
				k.Method = Any
			}
		}
	case undecided:
	}
}

// Selects reports whether a call is known to match the question's method and path.
func (q Question) Selects(call *flow.Call) bool {
	return newRequestFilter(q.Window).matchEndpoint(call) == matched
}

// groupRequests filters the rows of flow.ByCall, and groups them by q.Group. It also returns a caveat, in the format of
// flow.Coverage.Inexact, for each kind of request that the filters can't decide.
//
// Filtering comes after removing the double counts. Otherwise, a filter for 5xx would show errors that a retry has hidden from the caller.
func (q Question) groupRequests(calls Table) (groups Table, caveats []string) {
	var withoutStatus, withoutEndpoint uint64

	filter := newRequestFilter(q.Window)
	groups = Table{}

	for k, v := range calls.once(flow.ByCall) {
		inProgress := q.Group == flow.ByCall && k.Method != ""
		if v.Requests == 0 && !inProgress {
			continue
		}

		status, endpoint := filter.matchStatus(&k), filter.matchEndpoint(&k.Call)
		switch {
		case status == mismatch || endpoint == mismatch:
		case endpoint == undecided:
			withoutEndpoint += v.Requests
		case status == undecided:
			withoutStatus += v.Requests
		default:
			groups.Add(q.groupOf(k), &Value{Counts: v.Counts, First: v.First, Last: v.Last})
		}
	}

	if withoutStatus > 0 {
		caveats = append(caveats, fmt.Sprintf("the status filter: it omits %d requests that were recorded only as %dxx",
			withoutStatus, filter.low/100))
	}

	if withoutEndpoint > 0 {
		caveats = append(caveats, fmt.Sprintf("the method or path filter: it omits %d requests that may match, but were recorded under a more general template",
			withoutEndpoint))
	}

	return groups, caveats
}

// groupOf returns the key under which a row of flow.ByCall is reported.
func (q Question) groupOf(k Key) *Key {
	call := func(source spiffe.ID) flow.Call { return flow.Call{Source: source, Destination: k.Destination} }

	switch q.Group {
	case flow.ByCall:
		if q.Status == "" {
			k.Status = 0
		}

		return &k
	case flow.ByEndpoint:
		return &Key{Call: flow.Call{Destination: k.Destination, Port: k.Port, Method: k.Method, Path: k.Path}}
	case flow.ByStatus:
		return &Key{Call: call(spiffe.ID{}), Class: k.Class, Status: k.Status}
	case flow.ByService:
		return &Key{Call: call(spiffe.ID{})}
	case flow.ByTime:
		return &Key{Time: k.Time}
	default:
		return &Key{Call: call(k.Source)}
	}
}
