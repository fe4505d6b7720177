package api

import (
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// oldProxyHandler lists and closes old proxy processes, on the node in the URL or on all nodes.
type oldProxyHandler struct{ api *API }

func (h oldProxyHandler) list(c *call) (any, error) {
	s, err := h.api.fresh(c)
	if err != nil {
		return nil, err
	}

	nodes, err := selectNodes(c, s, func(node string, status catalog.NodeStatus) bool {
		return len(status.OldProxies) > 0 && c.may(acl.Read, acl.Node, resource.NamedScope(node))
	})
	if err != nil {
		return nil, err
	}

	return h.ask(c, s, nodes, 0)
}

func (h oldProxyHandler) closeSessions(c *call) (any, error) {
	req, err := body[client.CloseOldProxiesRequest](c, "request")
	if err != nil {
		return nil, err
	}

	within := req.Within.Std()
	if within < client.MinCloseSessionsWithin || within > client.MaxCloseSessionsWithin {
		return nil, apierr.BadField("within", "invalid duration %s: must be between 1s and 24h", within)
	}
	c.detail = "close the sessions of old proxy processes within " + within.String()

	s, err := h.api.cfg.State.Fresh(c.Context())
	if err != nil {
		return nil, err
	}

	// A host without a lease may still run the processes that it last reported.
	nodes, err := selectNodes(c, s, func(node string, status catalog.NodeStatus) bool {
		_, member := state.Leases.Get(s, node)

		return member && status.Proxy != catalog.ProgramEnvoy || len(status.OldProxies) > 0
	})
	if err != nil {
		return nil, err
	}

	if state.IsDryRun(c.Context()) {
		within = 0
	}

	return h.ask(c, s, nodes, within)
}

// selectNodes returns the node in the URL, which must exist, or else the nodes that match.
func selectNodes(c *call, s *state.Snapshot, matches func(string, catalog.NodeStatus) bool) ([]string, error) {
	if node := c.PathValue("name"); node != "" {
		_, err := c.item(s)

		return []string{node}, err
	}

	var nodes []string
	for node, status := range state.NodeStatuses.All(s) {
		if matches(node, status.Value) {
			nodes = append(nodes, node)
		}
	}
	slices.Sort(nodes)

	return nodes, nil
}

func (h oldProxyHandler) ask(c *call, s *state.Snapshot, nodes []string, closeWithin time.Duration) (client.OldProxies, error) {
	out := client.OldProxies{Hosts: []client.HostProxies{}, DryRun: state.IsDryRun(c.Context())}

	var responses map[string]client.HostProxies
	if h.api.cfg.OldProxies != nil {
		var err error
		if responses, err = h.api.cfg.OldProxies(c.Context(), nodes, closeWithin); err != nil {
			return out, err
		}
	}

	for _, node := range nodes {
		host, responded := responses[node]
		if !responded {
			host = client.HostProxies{
				Node: node, Failure: client.HostUnreachable, Error: "its agent did not respond through a reachable, up-to-date server",
			}
		}

		if host.Failure != "" {
			status, _ := state.NodeStatuses.Get(s, node)
			host.Processes = status.Value.OldProxies
		}

		host.Processes = append([]catalog.OldProxy{}, host.Processes...)
		out.Hosts = append(out.Hosts, host)
	}

	return out, nil
}
