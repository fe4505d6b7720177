package plan

import (
	"cmp"
	"maps"
	"slices"
	"strconv"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// EgressRules returns the view's egress rules, sorted. If any rule can't be parsed, it returns none,
// because a broader rule would otherwise take over that rule's hosts.
func EgressRules(seen View) []catalog.Egress {
	rules, _ := readEgress(seen)
	return rules
}

func readEgress(seen View) (rules []catalog.Egress, unreadable string) {
	for name, data := range seen.Items(view.Egress()) {
		var e catalog.Egress
		if decodeStrictly(data, &e) != nil || e.Validate() != nil {
			return nil, name
		}
		rules = append(rules, e)
	}
	slices.SortFunc(rules, func(a, b catalog.Egress) int { return cmp.Compare(a.Name, b.Name) })
	return rules, ""
}

// DirectEgress returns the services whose intentions a caller's own host enforces, sorted.
func DirectEgress(rules []catalog.Egress) []catalog.Name {
	gateways := catalog.EgressGateways(rules)
	return slices.DeleteFunc(slices.SortedFunc(maps.Keys(gateways), catalog.Name.Compare), func(n catalog.Name) bool { return len(gateways[n]) > 0 })
}

// ForwardName returns the name of the listener of a definition's forward proxy.
func ForwardName(d catalog.Definition, network string) string {
	name := "forward/" + d.Ref().String() + "/" + strconv.Itoa(int(d.ForwardProxy.Port))
	if network != "" {
		name += "@" + network
	}
	return name
}

// egressUse says whether some services call external hosts, and whether they are egress gateways.
type egressUse struct{ calls, gateway bool }

func (u egressUse) or(other egressUse) egressUse {
	return egressUse{u.calls || other.calls, u.gateway || other.gateway}
}

// forwardProxies adds the forward proxies, and returns how the definitions use egress rules.
func (b *builder) forwardProxies(definitions []catalog.Definition) (use egressUse) {
	for _, d := range definitions {
		if d.ForwardProxy != nil {
			b.forward(d)
		}

		use = use.or(egressUse{calls: d.CallsOutside(), gateway: b.place(d).Egress})
	}

	return use
}

// egress returns the rules if this host needs them, and adds the policies that they need.
func (b *builder) egress(use egressUse, hasPolicy func(catalog.Name) bool) []catalog.Egress {
	if use == (egressUse{}) {
		return nil
	}

	rules, unreadable := readEgress(b.view)
	if unreadable != "" {
		b.problem("egress "+unreadable, "cannot parse the rule, so all external names are denied; this agent may be older than the servers")
	}
	for _, service := range DirectEgress(rules) {
		if use.calls && !hasPolicy(service) {
			b.policies[service] = b.policy(service)
		}
	}
	return rules
}

func (b *builder) forward(d catalog.Definition) {
	place := b.place(d)
	name := ForwardName(d, place.Network)
	l, shared := b.listeners[name]
	if !shared {
		l = proxy.Listener{
			Name: name, Kind: proxy.ListenForward, Address: join(catalog.DefaultAddress, d.ForwardProxy.Port), Network: place.Network,
			Source: b.identity(d.Ref()), Destinations: b.destinations(d.Ref(), false),
		}
	}
	if place.Workload != nil {
		l.Workloads = append(l.Workloads, *place.Workload)
	} else if place.Network == "" {
		place.Problem = `no process can use it: add a workload block, such as workload { user = "` + d.Name + `" }`
	}
	if place.Problem != "" {
		b.problem(name, "%s", place.Problem)
	}
	b.listeners[name] = l
}
