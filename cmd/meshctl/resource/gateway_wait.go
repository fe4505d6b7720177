package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// problemDelay is how long a host's problem can take to reach the servers. An agent checks every second, and reports a problem
// that has lasted for three.
const problemDelay = 5500 * time.Millisecond

// confirmListeners fails if a host can't open a port of a gateway among the changes. A proxy applies its configuration even
// without that port, so propagation doesn't reveal it.
func (w *waiter) confirmListeners(ctx context.Context, a *cli.App, api *client.Client, changes []client.Change) error {
	if !w.on {
		return nil
	}

	failures, settled, err := listenerFailures(ctx, api, changes)
	if err == nil && !settled {
		done := a.Progress("Checking that the gateway's ports are open")
		select {
		case <-ctx.Done():
		case <-time.After(min(problemDelay, w.limit)):
		}
		done()

		failures, _, err = listenerFailures(ctx, api, changes)
	}

	switch {
	case client.CodeOf(err) == client.CodePermission:
		a.Note("warning: cannot check the gateway's ports without read access to its service")
	case err != nil:
		return fmt.Errorf("the change is stored, but the gateway's ports could not be checked: %w", err)
	case len(failures) > 0:
		return cli.Fail(cli.ExitError, "the change is stored, but a gateway is not listening:\n  %s\n  → free the port, or change the listener's port",
			strings.Join(failures, "\n  "))
	case !settled && w.limit < problemDelay:
		a.Note("warning: --timeout is too short to confirm that the gateway's ports are open")
	}

	return nil
}

// listenerFailures describes the ports that the changed gateways' hosts can't open. settled is false if the hosts' reports may
// predate the changes.
func listenerFailures(ctx context.Context, api *client.Client, changes []client.Change) (failures []string, settled bool, err error) {
	settled = true

	for _, change := range changes {
		if change.Kind != client.KindGateway || change.Change == client.ChangeDeleted {
			continue
		}

		name, err := catalog.ParseName(change.Name)
		if err != nil {
			return nil, false, err
		}

		status, err := gatewayServiceStatus(ctx, api, name)
		if err != nil {
			return nil, false, err
		}

		if status.Instances > 0 && !keepsPorts(change) {
			settled = false
		}

		for _, problem := range status.Problems {
			if isListenerFailure(problem.Problem) {
				failures = append(failures, terminal.Line(fmt.Sprintf("%s on node %s: %s", name.Short(), problem.On, problem.Text)))
			}
		}
	}

	return failures, settled && len(failures) == 0, nil
}

// gatewayServiceStatus returns the status of a gateway's service, which is empty if no host runs the gateway.
func gatewayServiceStatus(ctx context.Context, api *client.Client, name catalog.Name) (client.ServiceStatus, error) {
	var status client.ServiceStatus

	item, err := api.Get(ctx, client.Ref{Kind: client.KindService, Parts: []string{name.Namespace, name.Name}})
	if client.CodeOf(err) == client.CodeNotFound {
		return status, nil
	}
	if err != nil {
		return status, err
	}

	err = json.Unmarshal(item.Status, &status)
	return status, err
}

// keepsPorts reports whether a change updates a gateway without changing its ports. An unchanged gateway doesn't qualify,
// because the command may be confirming a write from a moment ago.
func keepsPorts(change client.Change) bool {
	var before, after gateway.Gateway
	if change.Change != client.ChangeUpdated || json.Unmarshal(change.Before, &before) != nil || json.Unmarshal(change.After, &after) != nil {
		return false
	}

	return slices.EqualFunc(before.Listeners, after.Listeners, func(a, b gateway.Listener) bool { return a.Port == b.Port })
}

// isListenerFailure reports whether a gateway's port failed to open, or was omitted because the mesh uses it for something else.
func isListenerFailure(problem catalog.Problem) bool {
	aboutPort := problem.Code == catalog.ProblemUpstreamPort || problem.Code == catalog.ProblemPlan
	return aboutPort && strings.HasPrefix(problem.Subject, "gateway/")
}
