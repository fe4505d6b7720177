package doctor

import (
	"context"
	"fmt"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// OldProxiesByNode returns the old proxy processes of all hosts that the caller can read. It warns if the query fails.
func OldProxiesByNode(ctx context.Context, a *cli.App, api *client.Client) map[string][]catalog.OldProxy {
	all, err := api.OldProxies(ctx, "")
	if err != nil && client.CodeOf(err) != client.CodePermission {
		a.Note("warning: cannot query the old proxy processes: %v", err)
	}

	byNode := map[string][]catalog.OldProxy{}
	for _, host := range all.Hosts {
		byNode[host.Node] = host.Processes
	}

	return byNode
}

// SummarizeOldProxies returns the processes' versions and sessions, such as "v0.6.0 (3 sessions), v0.7.0 (1 session)".
func SummarizeOldProxies(processes []catalog.OldProxy) string {
	var parts []string

	for _, p := range processes {
		var details []string
		if p.Active {
			details = append(details, "active")
		}

		switch {
		case p.Sessions == nil:
			details = append(details, "sessions unknown")
		case *p.Sessions == 1:
			details = append(details, "1 session")
		default:
			details = append(details, fmt.Sprintf("%d sessions", *p.Sessions))
		}

		parts = append(parts, fmt.Sprintf("%s (%s)", p.Version, strings.Join(details, ", ")))
	}

	return strings.Join(parts, ", ")
}

// warnOfUpgrade warns about the processes whose sessions an upgrade would close. closeCommand closes the host's old processes.
func (r *report) warnOfUpgrade(node string, processes []catalog.OldProxy, closeCommand string) {
	for _, p := range processes {
		var consequence string

		switch p.ClosesAt {
		case catalog.NextUpgrade:
			consequence = "the next proxy upgrade or restart will close the sessions of process %d (%s), because the host has reached its limit of old processes"
		case catalog.NextMinorVersion:
			consequence = "an upgrade to the next minor version will close the sessions of proxy process %d (%s), which would be two minor versions behind"
		default:
			continue
		}

		r.add(client.FactWarn, "node %s: %s → reconnect the old processes' clients, or close their sessions at a convenient time: %s",
			node, fmt.Sprintf(consequence, p.PID, p.Version), closeCommand)
	}
}
