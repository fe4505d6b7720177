package restore

import (
	"encoding/json"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxReopened limits the calls in a response. One mesh-wide intention can reopen calls to every service.
	maxReopened = 1000
	wildcard    = "*"
	// unnamedPort stands for the ports that no intention names.
	unnamedPort = ""
)

// Reopened returns the calls that the live state denies, and that the restored state allows or may allow.
func Reopened(live, restored *state.Snapshot, trustDomain string, now time.Time) *client.ReopenedCalls {
	reopened := &client.ReopenedCalls{Calls: []client.ReopenedCall{}}

	for _, destination := range destinations(live, restored) {
		// A policy that doesn't compile is nil, and denies everything.
		before, _ := live.Policy(trustDomain, destination)
		after, _ := restored.Policy(trustDomain, destination)

		ports := namedPorts(destination, live, restored)
		widened := map[intentions.Class]client.ReopenedCall{}

		for _, port := range append([]string{unnamedPort}, ports...) {
			compareGrants(before.Grants(port, now), after.Grants(port, now), now, func(class intentions.Class, how widening) {
				call, seen := widened[class]
				if !seen {
					call = client.ReopenedCall{
						Source: sourceName(live, trustDomain, class), Destination: destination.Short(),
						Conditional: how.conditional, From: how.from,
					}
				}

				// Without a list of ports, a call already covers this one.
				if port != unnamedPort && (!seen || len(call.Ports) > 0) {
					call.Ports = append(call.Ports, port)
				}

				widened[class] = call
			})
		}

		for _, class := range slices.SortedFunc(maps.Keys(widened), intentions.Class.Compare) {
			if len(reopened.Calls) == maxReopened {
				reopened.Omitted++
				continue
			}

			reopened.Calls = append(reopened.Calls, widened[class])
		}
	}

	return reopened
}

// destinations returns the services that exist in any of the states, or that an intention names.
func destinations(states ...*state.Snapshot) []catalog.Name {
	names := map[string]catalog.Name{}

	for _, s := range states {
		for service := range state.Services.All(s) {
			names[service.String()] = service
		}

		for key := range state.Intentions.All(s) {
			if key.Destination != wildcard {
				service := catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
				names[service.String()] = service
			}
		}
	}

	var sorted []catalog.Name
	for _, name := range slices.Sorted(maps.Keys(names)) {
		sorted = append(sorted, names[name])
	}

	return sorted
}

// namedPorts returns the ports that a destination's intentions name in any of the states.
func namedPorts(destination catalog.Name, states ...*state.Snapshot) []string {
	var ports []string

	for _, s := range states {
		for _, record := range s.IntentionsFor(destination) {
			ports = append(ports, record.Value.Ports...)
		}
	}

	slices.Sort(ports)

	return slices.Compact(ports)
}

// sourceName returns a class of callers in the syntax of an intention's source.
func sourceName(s *state.Snapshot, trustDomain string, class intentions.Class) string {
	key := intentions.Key{SourceNamespace: class.Namespace, Source: class.Name}

	for peer, domain := range state.PeerDomains(s) {
		if domain == class.TrustDomain {
			return catalog.WithPeer(peer, key.SourceString())
		}
	}

	key.SourceTrustDomain = class.TrustDomain

	return key.In(trustDomain).SourceString()
}

// A grantTable is the result of intentions.Policy.Grants.
type grantTable map[intentions.Class][]intentions.Grant

// of returns the grants that apply to a class, which may be those of a wider one.
func (t grantTable) of(class intentions.Class) []intentions.Grant {
	for more := true; more; class, more = class.Wider() {
		if grants, ok := t[class]; ok {
			return grants
		}
	}

	return nil
}

// A widening describes the access that a class of callers gains.
type widening struct {
	from        time.Time // zero: immediately
	conditional bool
}

// compareGrants calls report for each class of callers that gains access.
func compareGrants(before, after grantTable, now time.Time, report func(intentions.Class, widening)) {
	classes := grantTable{}
	maps.Copy(classes, before)
	maps.Copy(classes, after)

	for class := range classes {
		if how, ok := firstWidening(before.of(class), after.of(class), now); ok {
			report(class, how)
		}
	}
}

// firstWidening finds the first time at which after allows requests that before may deny. It doesn't analyze HTTP rules
// or JWT conditions, so dropping or changing any counts.
func firstWidening(before, after []intentions.Grant, now time.Time) (widening, bool) {
	moments := []time.Time{now}
	for _, grant := range slices.Concat(before, after) {
		moments = append(moments, grant.From, grant.Until)
	}

	moments = slices.DeleteFunc(moments, func(t time.Time) bool { return t.Before(now) })
	slices.SortFunc(moments, time.Time.Compare)

	for _, at := range moments {
		had, wasAllowed := conditionsAt(before, at)
		has, isAllowed := conditionsAt(after, at)
		dropped := slices.ContainsFunc(had, func(condition string) bool { return !slices.Contains(has, condition) })

		if !isAllowed || wasAllowed && !dropped {
			continue
		}

		how := widening{conditional: wasAllowed}
		if at.After(now) {
			how.from = at.UTC()
		}

		return how, true
	}

	return widening{}, false
}

// conditionsAt reports whether a grant applies at a time, and returns the encoded conditions that requests must meet.
func conditionsAt(grants []intentions.Grant, at time.Time) (conditions []string, allowed bool) {
	for _, grant := range grants {
		if at.Before(grant.From) || !grant.Until.IsZero() && !at.Before(grant.Until) {
			continue
		}

		for _, intention := range grant.By {
			for _, condition := range []intentions.Intention{{Rules: intention.Rules}, {JWT: intention.JWT}} {
				if len(condition.Rules) > 0 || condition.JWT != nil {
					encoded, _ := json.Marshal(condition) // it was read from JSON
					conditions = append(conditions, string(encoded))
				}
			}
		}

		return conditions, true
	}

	return nil, false
}
