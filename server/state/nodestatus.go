package state

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// reasonSeparator joins a problem's reason, kind and subject in its stored reason. catalog.TrimProblems removes it from all three.
const reasonSeparator = "\t"

// storedNodeStatus packs each problem's kind and subject into its reason. Fields of their own would need a new feature level, which an
// agent's report must never raise. Older servers only display the reason, and replace it when the agent connects to them.
func storedNodeStatus(status catalog.NodeStatus) catalog.NodeStatus {
	status.Problems = slices.Clone(status.Problems)

	for i := range status.Problems {
		p := &status.Problems[i]
		if p.Kind != "" {
			p.Reason = strings.Join([]string{p.Reason, string(p.Kind), p.Subject}, reasonSeparator)
		}
		p.Kind, p.Subject = "", ""
	}

	return status
}

// readNodeStatus reverses storedNodeStatus.
func readNodeStatus(node string, raw []byte) (catalog.NodeStatus, error) {
	status, err := lenient[string, catalog.NodeStatus](node, raw)

	for i := range status.Problems {
		p := &status.Problems[i]
		parts := strings.Split(p.Reason, reasonSeparator)
		if len(parts) == 3 {
			p.Reason, p.Kind, p.Subject = parts[0], catalog.ProblemKind(parts[1]), parts[2]
		}
	}

	return status, err
}
