package plan

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
)

// PolicyFitter keeps the policies of successive plans within the proxy's size limit. The zero value is ready to use. It is not safe for
// concurrent use.
type PolicyFitter struct {
	policies []proxy.Policy
	// sizes has the size of the intentions that each policy was made from, and total is their sum.
	sizes map[catalog.Name]int
	total int
}

// Fit shrinks the policies whose JSON exceeds limit bytes, without allowing more. The proxy would otherwise keep its previous
// plan, and miss every later deny for any service on the host.
func (f *PolicyFitter) Fit(config *proxy.Config, seen *view.Snapshot, limit int) []Problem {
	if f.storedSize(config.Policies, seen) < limit/8 {
		return nil // not worth encoding them
	}

	config.Policies = slices.Clone(config.Policies) // other plans share the list

	var problems []Problem
	observedRoom := limit / 2 // all services' observed intentions share one part of the plan

	for i := range config.Policies {
		policy := &config.Policies[i]
		report := func(effect string) {
			what := fmt.Sprintf("%s: its intentions are too large for this host's proxy, which accepts %d MiB; delete or shorten some", effect, limit>>20)
			problems = append(problems, Problem{Where: "policy " + policy.Service.String(), What: what})
		}

		if len(policy.Observed) > 0 {
			size := encodedSize(policy.Observed)
			if size > observedRoom || encodedSize(policy) > limit {
				policy.Observed = nil
				report("ignoring the intentions in observe mode")
			} else {
				observedRoom -= size
			}
		}

		excess := encodedSize(policy) - limit
		if excess <= 0 {
			continue
		}

		policy.Intentions = slices.Clone(policy.Intentions)

		denied, fits := denyLargest(policy.Intentions, excess)
		if fits {
			report(fmt.Sprintf("denying %d of its sources, starting with %s", len(denied), denied[0]))
		} else {
			policy.Intentions = []intentions.Intention{}
			report("denying all traffic")
		}
	}
	return problems
}

// denyLargest replaces the largest intentions with plain denies until it has saved excess bytes, and returns their sources. Dropping them
// instead could let a less specific intention allow the traffic.
func denyLargest(all []intentions.Intention, excess int) (sources []string, fits bool) {
	type replacement struct {
		index, saves int
		deny         intentions.Intention
	}

	replacements := make([]replacement, len(all))
	for i, one := range all {
		deny := intentions.Intention{Source: one.Source, Destination: one.Destination, Action: intentions.Deny, Expires: one.End()}
		replacements[i] = replacement{index: i, saves: encodedSize(one) - encodedSize(deny), deny: deny}
	}
	slices.SortStableFunc(replacements, func(a, b replacement) int { return cmp.Compare(b.saves, a.saves) })

	for _, r := range replacements {
		all[r.index] = r.deny
		sources = append(sources, r.deny.Source)

		excess -= r.saves
		if excess <= 0 {
			return sources, true
		}
	}
	return nil, false
}

// storedSize returns the size of the intentions that some policies were made from. It measures only the changed ones.
func (f *PolicyFitter) storedSize(policies []proxy.Policy, seen *view.Snapshot) int {
	if f.sizes == nil {
		f.sizes = map[catalog.Name]int{}
	}

	for old, policy := range listdiff.Sorted(f.policies, policies, func(a, b *proxy.Policy) int { return a.Service.Compare(b.Service) }) {
		if old != nil {
			f.total -= f.sizes[old.Service]
			delete(f.sizes, old.Service)
		}

		if policy != nil {
			for _, data := range seen.Unsorted(view.Intentions(policy.Service)) {
				f.sizes[policy.Service] += len(data)
				f.total += len(data)
			}
		}
	}

	f.policies = policies

	return f.total
}

func encodedSize(value any) int {
	data, _ := json.Marshal(value) // policies were decoded from JSON
	return len(data)
}
