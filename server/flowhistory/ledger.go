package flowhistory

import (
	"maps"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// Ledger size limits. Beyond a pair's limit, calls are recorded without method and path. The first two limits leave headroom for other
// namespaces (fair.Admits).
const (
	maxEntries = 300_000
	// maxDetailed reserves the remaining entries for new pairs.
	maxDetailed = 250_000
	// Unserved calls get a small share, because a scan can produce any number of them.
	maxServed, maxOthers = 600, 100
)

// outcome is the result of a call, as relevant to intentions.
type outcome uint8

const (
	served outcome = iota
	// rejected means that the policy allowed the call and the application responded with a 4xx.
	rejected
	denied
	// undecided means that the call failed before intentions were evaluated.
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

func (p pair) services() [2]catalog.Name {
	return [2]catalog.Name{flow.Service(p.source), flow.Service(p.destination)}
}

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

// account holds the calls of one pair.
type account struct {
	use     tally.Use
	entries map[entry]tally.Use
	sizes   [outcomes]int
}

// ledger holds the first-seen and last-seen times of each call. Additions are commutative and idempotent, so servers can learn from hosts
// and from each other without consensus.
type ledger struct {
	mu       sync.RWMutex
	accounts map[pair]*account
	// byService has the accounts of each service, as a source or as a destination.
	byService map[catalog.Name]map[pair]*account
	size      int
	held      map[string]int // entries by the namespace that they are charged to
	// grown and changed report whether there are new calls, or new times, since the last save.
	grown, changed bool
}

func newLedger() ledger {
	return ledger{accounts: map[pair]*account{}, byService: map[catalog.Name]map[pair]*account{}, held: map[string]int{}}
}

// add records a use. Times are clamped to now, so that a host with a wrong clock can't make an entry last forever.
func (l *ledger) add(k *tally.Key, use tally.Use, now time.Time) {
	use = tally.Use{First: min(use.First, now.Unix()), Last: min(use.Last, now.Unix())}
	// Only the destination knows whether a TCP session was allowed, but one in a peer mesh doesn't report to this mesh.
	leftToDestination := k.Side == tally.Sent && k.Method == "" && k.Source.TrustDomain == k.Destination.TrustDomain
	if k.Decision == flow.Refused || leftToDestination || use.Last < now.Add(-flow.UsesKept).Unix() {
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
		for _, service := range p.services() {
			if l.byService[service] == nil {
				l.byService[service] = map[pair]*account{}
			}
			l.byService[service][p] = a
		}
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
		if len(a.entries) > 0 {
			return false
		}
		for _, service := range p.services() {
			delete(l.byService[service], p)
		}
		return true
	})
	maps.DeleteFunc(l.byService, func(_ catalog.Name, accounts map[pair]*account) bool { return len(accounts) == 0 })
	maps.DeleteFunc(l.held, func(_ string, n int) bool { return n == 0 })
}

// each visits all accounts.
func (l *ledger) each(visit func(pair, *account)) { l.between("", "", visit) }

// between visits the accounts of the calls from source to destination, which must be valid in a flow.Query.
func (l *ledger) between(source, destination string, visit func(pair, *account)) {
	filter, _ := flow.Window{Source: source, Destination: destination}.Filter()

	l.mu.RLock()
	defer l.mu.RUnlock()

	candidates := l.accounts
	for _, side := range []string{source, destination} {
		if service, _ := flow.ParseServices(side); !service.IsZero() && service.Name != "*" {
			candidates = l.byService[service]
		}
	}

	for p, a := range candidates {
		if filter.Between(p.source, p.destination) {
			visit(p, a)
		}
	}
}

// overflowed reports whether the ledger is full, or a host had no room for a call since the given time.
func (l *ledger) overflowed(since time.Time) bool {
	l.mu.RLock()
	defer l.mu.RUnlock()
	unnamed := l.accounts[pair{}]
	return l.size >= maxEntries || unnamed != nil && unnamed.use.Last >= since.Unix()
}

// due reports whether there have been new calls since it last returned true. If all is set, new times count as well.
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
	l.each(func(p pair, a *account) {
		for e, use := range a.entries {
			table.Add(new(e.key(p)), &tally.Value{First: use.First, Last: use.Last})
		}
	})
	return table.Take()
}

func (l *ledger) merge(table []byte, now time.Time) error {
	return tally.Scan(table, func(k *tally.Key, v *tally.Value) { l.add(k, v.Use(), now) })
}
