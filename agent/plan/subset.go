package plan

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
)

// itemFullPolicy is the key of a service policy that has subset rules or failover rules. A 0.7.0 server leaves those
// out of the item "policy".
const itemFullPolicy = "full-policy"

// readServicePolicy returns the most complete version of a service's policy that this agent can read.
func readServicePolicy(b *builder, r records) traffic.ServicePolicy {
	if full := spec[traffic.ServicePolicy](b, r, itemFullPolicy); full.HasRules() {
		return full
	}

	return spec[traffic.ServicePolicy](b, r, "policy")
}

// nonMembers returns the value of proxy.Cluster.NonMembers.
func nonMembers(specs traffic.Specs, port catalog.ServicePort, instances []catalog.Endpoint) (all map[string][]string) {
	outside := specs.Outside(port)
	for _, e := range instances {
		all = addNonMember(all, outside(e.Instance), e.Instance.Node, e.Instance.ID)
	}

	return all
}

// importedNonMembers is nonMembers for a peer mesh's service.
func importedNonMembers(shared peers.Service, peer, port string) (all map[string][]string) {
	for _, instance := range shared.Instances {
		p, _ := instance.Port(port)
		all = addNonMember(all, p.Outside, catalog.WithPeer(peer, instance.Node), instance.ID)
	}

	return all
}

// addNonMember lists an instance under some subset rules. all may be nil.
func addNonMember(all map[string][]string, rules []string, node, id string) map[string][]string {
	for _, rule := range rules {
		if all == nil {
			all = map[string][]string{}
		}

		all[rule] = append(all[rule], node+"/"+id)
	}

	return all
}
