package acl

import (
	"slices"

	"github.com/meshd/meshd/catalog"
)

// A Workload is the Nomad service or task that obtained a token by logging in. The token is deleted when the allocation ends.
type Workload struct {
	// Rule is the join rule that issued the token, and Cluster is that rule's nomad.cluster.
	Rule    string `json:"rule"`
	Cluster string `json:"cluster,omitempty"`
	// NomadNamespace and Allocation identify the allocation.
	NomadNamespace string `json:"nomad_namespace"`
	Allocation     string `json:"allocation"`
	// Service is the service's name in the mesh, or empty for a task's token.
	Service string `json:"service,omitempty"`
	Task    string `json:"task,omitempty"`
	// Namespaces are the mesh namespaces that the rule granted.
	Namespaces []string `json:"namespaces"`
}

// SameIdentity reports whether both tokens were issued for the same workload identity. A nil Workload equals no other.
func (w *Workload) SameIdentity(o *Workload) bool {
	return w != nil && o != nil && w.Cluster == o.Cluster && w.Allocation == o.Allocation && w.Service == o.Service && w.Task == o.Task
}

// Rights returns the token's permissions. It can write its service only in the namespaces in owned, because elsewhere it could drain or
// reroute another team's service. Its other write rules apply only at agents, which check who owns each instance.
func (w *Workload) Rights(book *Book, owned []string) *Rights {
	policy := compile(catalog.Policy{Name: "join_rule/" + w.Rule, Rules: catalog.WorkloadRules(w.Namespaces, w.Service)})

	for _, grants := range policy.grants {
		for i := range grants {
			if !slices.Contains(owned, grants[i].Namespace) {
				grants[i].Verbs = []string{catalog.VerbRead}
			}
		}
	}

	return &Rights{book: book, parts: []*compiled{policy}}
}
