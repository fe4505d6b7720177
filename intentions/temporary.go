package intentions

import (
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

// maxTemporary limits the entries of Intention.Temporary.
const maxTemporary = 16

// Temporary is access that overrides an intention until it expires. It replaces the intention's action, rules, ports and
// JWT condition as a group, and must allow something.
type Temporary struct {
	Action  Action    `json:"action,omitempty" keyword:"lower"`
	Rules   []Rule    `json:"rules,omitempty"`
	Ports   []string  `json:"ports,omitempty"`
	JWT     *JWTMatch `json:"jwt,omitempty"`
	Reason  string    `json:"reason,omitempty"`
	Expires time.Time `json:"expires"`
}

// AsTemporary returns the intention's own settings as temporary access that expires at the given time.
func (i Intention) AsTemporary(expires time.Time) Temporary {
	return Temporary{Action: i.Action, Rules: i.Rules, Ports: i.Ports, JWT: i.JWT, Reason: i.Reason, Expires: expires}
}

// Phases returns the intention as a sequence of intentions without temporary access: one for each entry of Temporary, and
// then its own settings. At any time, the first one that hasn't expired applies.
func (i Intention) Phases() []Intention {
	phases := make([]Intention, 0, len(i.Temporary)+1)
	for _, t := range i.Temporary {
		phases = append(phases, Intention{
			Source: i.Source, Destination: i.Destination,
			Action: t.Action, Rules: t.Rules, Ports: t.Ports, JWT: t.JWT, Reason: t.Reason, Expires: &t.Expires,
		})
	}
	i.Temporary = nil

	return append(phases, i)
}

// At returns the phase that applies at a time. If all of them have expired, it returns the last one.
func (i Intention) At(now time.Time) Intention {
	if len(i.Temporary) == 0 {
		return i
	}

	phases := i.Phases()
	for _, phase := range phases {
		if !phase.Expired(now) {
			return phase
		}
	}

	return phases[len(phases)-1]
}

// End returns the time at which all phases of the intention have expired, or nil if that never happens.
func (i Intention) End() *time.Time {
	if n := len(i.Temporary); n > 0 && i.Expires != nil && i.Temporary[n-1].Expires.After(*i.Expires) {
		return new(i.Temporary[n-1].Expires)
	}

	return i.Expires
}

// Expired reports whether all phases of the intention have expired.
func (i Intention) Expired(now time.Time) bool {
	end := i.End()
	return end != nil && !now.Before(*end)
}

// DeniesAll reports whether the intention's own action or rules allow nothing. It ignores temporary access.
func (i Intention) DeniesAll() bool { return i.Action == Deny || i.onlyDenies() }

// AllowsAll reports whether the intention's own settings allow every call. It ignores temporary access.
func (i Intention) AllowsAll() bool { return i.Action == Allow && len(i.Ports) == 0 && i.JWT == nil }

// Widens reports whether the intention may allow a call that old denies. It compares their own settings as written, so it
// returns true for rules that are narrower only in effect, such as a regular expression that replaces a prefix.
func (i Intention) Widens(old Intention) bool {
	otherPort := func(port string) bool { return !slices.Contains(old.Ports, port) }

	switch {
	case i.DeniesAll():
		return false
	case old.DeniesAll(),
		len(old.Ports) > 0 && (len(i.Ports) == 0 || slices.ContainsFunc(i.Ports, otherPort)),
		old.JWT != nil && !reflect.DeepEqual(old.JWT, i.JWT):
		return true
	case old.Action == Allow:
		return false
	case i.Action == Allow:
		return true
	}

	for n, rule := range i.Rules {
		if rule.Action == Allow && !allowedBy(old.Rules, rule, i.Rules[:n]) {
			return true
		}
	}

	return false
}

// allowedBy reports whether rules are certain to allow every request that gets past the rules in earlier and matches allow.
func allowedBy(rules []Rule, allow Rule, earlier []Rule) bool {
	for _, rule := range rules {
		same := func(other Rule) bool { return reflect.DeepEqual(rule, other) }

		switch {
		case rule.Action == Deny && !slices.ContainsFunc(earlier, same):
			return false
		case rule.Action == Allow && (same(allow) || rule.covers(allow) && len(allow.Upgrades) == 0):
			return true
		}
	}

	return false
}

func (i Intention) validateTemporary(p *catalog.Problems, fresh bool) {
	switch {
	case len(i.Temporary) == 0:
		return
	case len(i.Temporary) > maxTemporary:
		p.Add("temporary", "has %d entries, but at most %d are allowed", len(i.Temporary), maxTemporary)
		return
	case i.Mode == ModeObserve:
		p.Add("temporary", "is always enforced, so it cannot be combined with mode = \"observe\": remove one of them")
	}

	for n, phase := range i.Phases()[:len(i.Temporary)] {
		var problems catalog.Problems
		phase.validateTerms(&problems, fresh)
		checkText(&problems, "reason", phase.Reason, maxReason)

		if phase.DeniesAll() {
			problems.Add("action", "temporary access must allow something")
		}

		switch {
		case phase.Expires.IsZero():
			problems.Add("expires", "missing: temporary access needs an end, such as \"2030-01-31T18:00:00Z\"")
		case n > 0 && !phase.Expires.After(i.Temporary[n-1].Expires):
			problems.Add("expires", "must be later than in the previous entry, because the first unexpired entry applies")
		default:
			checkExpiry(&problems, phase.Expires)
		}

		p.Under(fmt.Sprintf("temporary[%d]", n), problems.Err())
	}
}
