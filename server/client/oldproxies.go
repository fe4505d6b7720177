package client

import (
	"context"
	"net/http"
	"net/url"

	"github.com/meshd/meshd/catalog"
)

// OldProxies lists the old proxy processes of several hosts, sorted by node.
type OldProxies struct {
	Hosts []HostProxies `json:"hosts"`
	// DryRun means that no process was asked to close its sessions.
	DryRun bool `json:"dry_run,omitzero"`
}

// HostProxies lists the old proxy processes of one host.
type HostProxies struct {
	Node string `json:"node"`
	// Processes is the host's last stored report, without session counts, if Failure is set.
	Processes []catalog.OldProxy `json:"processes"`
	// Failure is empty if the host has responded. Otherwise, Error describes it.
	Failure HostFailure `json:"failure,omitempty"`
	Error   string      `json:"error,omitempty"`
}

// HostFailure is why a host didn't report or close its old proxy processes.
type HostFailure string

// The host failures.
const (
	HostUnreachable HostFailure = "unreachable"
	HostFailed      HostFailure = "failed"
)

// CloseOldProxiesRequest asks old proxy processes to close their sessions.
type CloseOldProxiesRequest struct {
	// Within is the period over which the sessions are closed, from MinCloseSessionsWithin to MaxCloseSessionsWithin.
	Within catalog.Duration `json:"within"`
}

// OldProxies asks a node for its old proxy processes. If node is empty, it asks the nodes that have reported any.
func (c *Client) OldProxies(ctx context.Context, node string) (OldProxies, error) {
	path := "/v1/old-proxies"
	if node != "" {
		path = "/v1/nodes/" + url.PathEscape(node) + "/old-proxies"
	}

	return do[OldProxies](ctx, c, http.MethodGet, path, nil)
}

// CloseOldProxies makes a node's old proxy processes close their sessions gradually and exit. If node is empty, it applies to all nodes.
// It doesn't wait, and hosts that fail are not an error: check each HostProxies.Failure.
func (c *Client) CloseOldProxies(ctx context.Context, node string, req CloseOldProxiesRequest) (OldProxies, error) {
	path := "/v1/old-proxies/close"
	if node != "" {
		path = "/v1/nodes/" + url.PathEscape(node) + "/old-proxies/close"
	}

	return do[OldProxies](ctx, c, http.MethodPost, path, req)
}
