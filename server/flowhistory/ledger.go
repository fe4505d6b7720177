package flowhistory

import (
	"maps"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// The bounds of a ledger. Past that of a pair, calls are kept without method and path. The first
// two have headroom for other namespaces (fair.Admits).
const (
	maxEntries = 300_000
	// maxDetailed leaves the rest to new pairs.
	maxDetailed = 250_000
	// Calls that were not served have a small share, as a scan makes any number of them.
	maxServed, maxOthers = 600, 100
)

// outcome is what became of a call, as far as intentions care.
type outcome uint8

const (
	served outcome = iota
	// rejected: the policy let it pass, and the application answered 4xx.
	rejected
	denied
	// undecided: it failed before an intention decided.
	undecided
	outcomes
)

func outcomeOf(k *tally.Key) outcome {
	switch {
	case k.Decision == flow.Denied:
		return denied
	case k.Decision != flow.Passed:
		return undecided
	case k.Class == 4:
		return rejected
	default:
		return served
	}
}

type pair struct{ source, destination spiffe.ID }

// owner returns the namespace that a call is charged to: the destination's if it served the call.
func (p pair) owner(o outcome) string {
	if o == served {
		return p.destination.Namespace
	}
	return p.source.Namespace
}

type entry struct {
	port, method, path, upgrade string
	outcome                     outcome
}

func (e entry) key(p pair) tally.Key {
	k := tally.Key{
		Call:     flow.Call{Source: p.source, Destination: p.destination, Port: e.port, Method: e.method, Path: e.path, Upgrade: e.upgrade},
		Decision: [outcomes]flow.Verdict{flow.Passed, flow.Passed, flow.Denied, flow.Failed}[e.outcome],
	}
	if e.outcome == rejected {
		k.Class = 4
	}
	return k
}

// account has the calls of one pair.
type account struct {
	use     tally.Use
	entries map[entry]tally.Use
	sizes   [outcomes]int
}

// ledger has the first and last use of each call. Adding to it in any order and any number of
// times gives the same, so servers can learn from hosts and from each other without agreeing.
type ledger struct {
	mu       sync.RWMutex
	accounts map[pair]*account
	size     int
	held     map[string]int // entries by the namespace that they are charged to
	// grown and changed say that there are new calls, or new uses, since the last save.
	grown, changed bool
}

// add notes a use. now keeps a host's wrong clock from making one last for ever.
func (l *ledger) add(k *tally.Key, use tally.Use, now time.Time) {
	use = tally.Use{First: min(use.First, now.Unix()), Last: min(use.Last, now.Unix())}
	// Only the destination knows whether a TCP session was let in.
	if k.Decision == flow.Refused || k.Side == tally.Sent && k.Method == "" || use.Last < now.Add(-flow.UsesKept).Unix() {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	p, e := pair{k.Source, k.Destination}, entry{k.Port, k.Method, k.Path, k.Upgrade, outcomeOf(k)}
	a := l.accounts[p]
	if a == nil {
		a = &account{entries: map[entry]tally.Use{}}
	}
	most := maxOthers
	if e.outcome == served {
		most = maxServed
	}
	known, ok := a.entries[e]
	owner := p.owner(e.outcome)
	if !ok && e.method != "" && (a.sizes[e.outcome] >= most || !fair.Admits(l.held[owner], l.size, maxDetailed)) {
		e.method, e.path = tally.Any, tally.AnyPath
		known, ok = a.entries[e]
	}
	if !ok {
		if !fair.Admits(l.held[owner], l.size, maxEntries) || a.sizes[e.outcome] >= most+maxOthers {
			return
		}
		a.sizes[e.outcome]++
		l.held[owner]++
		l.accounts[p], l.size, l.grown = a, l.size+1, true
	}
	a.use.Extend(use)
	use.Extend(known)
	a.entries[e], l.changed = use, l.changed || use != known
}

func (l *ledger) expire(now time.Time) {
	oldest := now.Add(-flow.UsesKept).Unix()
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.accounts, func(p pair, a *account) bool {
		for e, use := range a.entries {
			if use.Last < oldest {
				delete(a.entries, e)
				a.sizes[e.outcome]--
				l.held[p.owner(e.outcome)]--
				l.size, l.changed = l.size-1, true
			}
		}
		return len(a.entries) == 0
	})
	maps.DeleteFunc(l.held, func(_ string, n int) bool { return n == 0 })
}

// each visits the accounts that a filter selects, or all without one.
func (l *ledger) each(filter *flow.Filter, visit func(pair, *account)) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	for p, a := range l.accounts {
		if filter == nil || filter.Between(p.source, p.destination) {
			visit(p, a)
		}
	}
}

func (l *ledger) full() bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.size >= maxEntries
}

// due reports whether there are new calls, or with all also new uses, since it last did.
func (l *ledger) due(all bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	due := l.grown || all && l.changed
	if due {
		l.grown, l.changed = false, false
	}
	return due
}

// encode returns the ledger as a table without counts.
func (l *ledger) encode() []byte {
	var table tally.Encoder
	l.each(nil, func(p pair, a *account) {
		for e, use := range a.entries {
			table.Add(new(e.key(p)), &tally.Value{First: use.First, Last: use.Last})
		}
	})
	return table.Take()
}

func (l *ledger) merge(table []byte, now time.Time) error {
	return tally.Scan(table, func(k *tally.Key, v *tally.Value) { l.add(k, v.Use(), now) })
}
