package plan

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

// FitPolicies shrinks the policies whose JSON exceeds limit bytes, without allowing more. The proxy would otherwise keep its previous
// plan, and miss every later deny for any service on the host.
func FitPolicies(config *proxy.Config, seen *view.Snapshot, limit int) []Problem {
	if storedSize(config.Policies, seen) < limit/8 {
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

func storedSize(policies []proxy.Policy, seen *view.Snapshot) int {
	size := 0
	for _, policy := range policies {
		for _, data := range seen.Unsorted(view.Intentions(policy.Service)) {
			size += len(data)
		}
	}
	return size
}

func encodedSize(value any) int {
	data, _ := json.Marshal(value) // policies were decoded from JSON
	return len(data)
}
