package intentions

import (
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

// WhyDenied explains why MayAllow is false for a source, and tells an explicit deny from a missing intention. The
// text is safe to send to that source, because it names only the two services. It stays true when intentions expire.
func (p *Policy) WhyDenied(source spiffe.ID) string {
	if p == nil {
		return "the destination's intentions cannot be read"
	}

	caller := catalog.Name{Namespace: source.Namespace, Name: source.Name}.Short()
	calls := "calls from " + caller + " to " + p.destination.Short()

	var until time.Time
	for _, e := range p.chain(source) {
		switch {
		case e.mayAllow(): // it loses a tie
		case e.expires.IsZero() && e.onlyDenies:
			return "the intention for " + calls + " has only deny rules, so it denies everything"
		case e.expires.IsZero():
			return "an intention explicitly denies " + calls
		case e.expires.After(until):
			until = e.expires
		}
	}

	if until.IsZero() {
		return "no intention allows " + caller + " to call " + p.destination.Short()
	}

	return "an intention explicitly denies " + calls + " until " + until.UTC().Format(time.RFC3339) +
		", and none allows them after that"
}
