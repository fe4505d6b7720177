package state

import (
	"strings"

	"github.com/meshd/meshd/catalog"
)

// Allocation.Cluster of a pod begins with OfKubernetes, and that of a task is OfECS. No Nomad
// can have such a name, so a server that knows only Nomad leaves their nodes alone. The ID of a
// pod is "NAME/UID", and the Namespace of a task is its region.
const (
	OfKubernetes = "kubernetes:"
	OfECS        = "ecs:"
)

// Platform names who runs the allocation, for records: "nomad:prod", "kubernetes:prod" or
// "ecs:eu-west-1". What is its word for an allocation.
func (a Allocation) Platform() (name, what string) {
	switch {
	case a.Cluster == OfECS:
		return OfECS + a.Namespace, "task"
	case strings.HasPrefix(a.Cluster, OfKubernetes):
		return a.Cluster, "pod"
	default:
		return "nomad:" + a.Cluster, "allocation"
	}
}

// joinRuleLevel is the feature level of a join rule.
func joinRuleLevel(r catalog.JoinRule) int {
	if r.Kubernetes != nil || r.ECS != nil {
		return 4
	}
	return 1
}
