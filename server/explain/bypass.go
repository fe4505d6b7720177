package explain

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// maxBypassFacts is separate from maxProblemFacts, so that open ports and failures can't hide each other.
const maxBypassFacts = 3

// addBypasses warns that the destination can be reached outside the mesh, according to the hosts that run it.
func (e *explanation) addBypasses() {
	if !e.mayInspect(e.Destination) {
		return
	}

	bypasses := slices.DeleteFunc(problemsOf(e.State, e.Destination), func(p client.HostProblem) bool {
		return p.Code != catalog.ProblemBypass || !e.State.Runs(p.On, e.Destination)
	})

	for _, p := range bypasses[:min(len(bypasses), maxBypassFacts)] {
		e.fact(client.FactWarn, "node %s: %s", p.On, p.Text)
	}
	if len(bypasses) > maxBypassFacts {
		e.fact(client.FactWarn, "%d more warnings about access outside the mesh", len(bypasses)-maxBypassFacts)
	}
}
