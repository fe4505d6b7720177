package state

import (
	"strings"
)

// Allocation.Cluster starts with OfKubernetes for a pod, and is OfECS for a task. No Nomad cluster can have such a name, so a server that
// supports only Nomad leaves these nodes alone. A pod's ID is "NAME/UID", and a task's Namespace is its region.
const (
	OfKubernetes = "kubernetes:"
	OfECS        = "ecs:"
)

// Platform returns the scheduler that runs the allocation ("nomad:prod", "kubernetes:prod" or "ecs:eu-west-1") and that scheduler's term for
// an allocation.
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
