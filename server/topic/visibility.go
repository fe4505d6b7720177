package topic

import (
	"encoding/json"
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/peering"
)

// visibility decides what the caller's node may see of a topic, based on the node's permissions and the services that run on it.
func (t *batcher) visibility(sub *subscription, node catalog.Node) visibility {
	switch sub.kind() {
	case topicPeers, topicImport, topicExports:
		return t.peerVisibility(sub, node)
	case topicRoots, topicCA, topicEgress, topicNode, topicServers, topicBundles:
		return visibilityOpen
	case topicGateway, topicMatched:
		if node.MayRun(sub.source) {
			return visibilityOpen
		}
	case topicIntentions, topicTraffic:
		if node.MayRun(sub.destination) || t.snapshot.Runs(sub.stream.node, sub.destination) ||
			sub.topic.GetKind() == topicIntentions && t.access.direct[sub.destination] {
			return visibilityOpen
		}
	case topicListed, topicAddresses, topicAdopted:
		return visibilityOpen
	case topicInstances:
		// A bridge asks in the service's own name. It could see as much by registering an instance.
		bridged := sub.topic.GetSource() == sub.topic.GetName() && node.MayRun(sub.destination)
		if bridged || t.anyMayCall(sub, node) {
			return visibilityOpen
		}
		return visibilityDenied
	case topicUpstream:
		if !node.MayRun(sub.source) {
			return visibilityClosed
		}
		if !t.access.mayCall(sub) {
			return visibilityDenied
		}
		return visibilityOpen
	}
	return visibilityClosed
}

// anyMayCall reports whether a service that runs on the subscriber's node may call the
// destination, or is the destination: the members of a cluster find each other by DNS.
func (t *batcher) anyMayCall(sub *subscription, node catalog.Node) bool {
	for key := range t.snapshot.InstancesOn(sub.stream.node) {
		if node.MayRun(key.Service) && (key.Service == sub.destination || t.access.mayCall(&subscription{source: key.Service, destination: sub.destination})) {
			return true
		}
	}
	return false
}

// peerVisibility is like visibility, for the peering topics.
func (t *batcher) peerVisibility(sub *subscription, node catalog.Node) visibility {
	switch {
	case sub.kind() == topicPeers, sub.kind() == topicExports && node.MayRun(sub.destination):
		return visibilityOpen
	case sub.kind() != topicImport || !node.MayRun(sub.source):
		return visibilityClosed
	case peering.Denial(t.snapshot, sub.source, sub.imported()) != "":
		return visibilityDenied
	default:
		return visibilityOpen
	}
}

// denial returns the item that explains why all calls from the source to the destination are denied.
func (t *batcher) denial(sub *subscription) string {
	if sub.kind() == topicImport {
		return t.peerDenial(sub)
	}
	if !sub.calls() {
		return `{"reason":"no service on this host is allowed to call it"}`
	}
	policy, source := t.access.policy(sub.destination), t.identity(sub.source)
	item := struct {
		Reason   string              `json:"reason"`
		Observed *intentions.Excerpt `json:"observed,omitempty"`
	}{policy.WhyDenied(source), policy.Hopes(source)}
	if sub.set.get(itemService) == nil {
		item.Reason = fmt.Sprintf("service %s does not exist, and %s", sub.destination.Short(), item.Reason)
	}
	raw, err := json.Marshal(item)
	if err != nil {
		return `{}`
	}
	return string(raw)
}

func (t *batcher) peerDenial(sub *subscription) string {
	raw, _ := json.Marshal(map[string]string{"reason": peering.Denial(t.snapshot, sub.source, sub.imported())}) // marshaling strings can't fail
	return string(raw)
}
