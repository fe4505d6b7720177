package plan

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// DepartedTopics returns the topics that Inputs.Departed needs.
func DepartedTopics(departed []catalog.Name) (topics []view.Topic) {
	for _, service := range departed {
		topics = append(topics, view.Intentions(service))
	}
	return topics
}

// keepDeparted adds what mesh-proxy needs for services that recently lost their last port on this host: the
// current policy, which it enforces on their open connections, and the mesh listener, for calls that are already on their way.
// Problems aren't reported, because the services no longer run here. A policy that can't be read denies everything.
func keepDeparted(b *builder, config *proxy.Config, hasPolicy func(catalog.Name) bool) {
	departed := b.in.Departed
	if len(departed) == 0 {
		return
	}
	for _, service := range departed {
		i, found := slices.BinarySearchFunc(config.Policies, service, func(p proxy.Policy, n catalog.Name) int { return p.Service.Compare(n) })
		if !found && !hasPolicy(service) {
			policy, _ := memo(b, "policy settings", service, policySettings)
			config.Policies = slices.Insert(config.Policies, i, policy)
		}
	}
	if i, found := slices.BinarySearchFunc(config.Listeners, MeshListener, func(l proxy.Listener, name string) int { return strings.Compare(l.Name, name) }); !found {
		config.Listeners = slices.Insert(config.Listeners, i, proxy.Listener{Name: MeshListener, Kind: proxy.ListenMesh, Address: b.in.MeshListen})
	}
}
