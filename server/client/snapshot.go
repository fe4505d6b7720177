package client

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Restored is the result of a restore.
type Restored struct {
	// Before is the position of the replaced state. Position is the position of the restored state, at the start of a new generation.
	Before   catalog.Position `json:"before"`
	Position catalog.Position `json:"position"`
	Snapshot Snapshot         `json:"snapshot"`
	// Changes summarizes the differences by record kind, including kinds that users don't write.
	Changes []RecordChange `json:"changes"`
	// Hosts lists the hosts that are in only one of the two states, by node name.
	Hosts    []RestoredHost `json:"hosts,omitempty"`
	Warnings []string       `json:"warnings,omitempty"`
	// DryRun means that nothing was changed, so Position equals Before.
	DryRun bool `json:"dry_run,omitempty"`
}

// RestoredHost describes the effect of a restore on one host.
type RestoredHost struct {
	Node string `json:"node"`
	// Change is HostKept, HostDropped, HostReturning or HostRevoked.
	Change string `json:"change"`
	Reason string `json:"reason"`
	// Services are the patterns that a kept or returning host may run.
	Services []string `json:"services,omitempty"`
}

// The effects of a restore on a host.
const (
	HostKept      = "kept"      // it joined after the snapshot, and stays in the mesh
	HostDropped   = "dropped"   // the servers reject it until it joins again
	HostReturning = "returning" // it was removed after the snapshot, and can connect again
	HostRevoked   = "revoked"   // see RestoreOptions.RevokeLaterHosts
)

// RestoreOptions modifies a restore.
type RestoreOptions struct {
	DryRun bool
	// RevokeLaterHosts revokes every host that joined after the snapshot, with all its certificates.
	RevokeLaterHosts bool
}

// Snapshot is the metadata of a snapshot.
type Snapshot struct {
	TrustDomain string           `json:"trust_domain"`
	Server      string           `json:"server,omitempty"` // the server that took the snapshot
	Version     string           `json:"version,omitempty"`
	Created     time.Time        `json:"created"`
	Position    catalog.Position `json:"position"`
}

// RecordChange counts records of one kind.
type RecordChange struct {
	Kind    string `json:"kind"`
	Added   int    `json:"added"`
	Changed int    `json:"changed"`
	Removed int    `json:"removed"`
}

// SaveSnapshot writes the entire state to w, encrypted with the cluster key, and returns the number of bytes written.
// RestoreSnapshot rejects a truncated snapshot.
func (c *Client) SaveSnapshot(ctx context.Context, w io.Writer) (int64, error) {
	resp, err := c.send(ctx, http.MethodGet, "/v1/snapshot", "", nil)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close() //nolint:errcheck // read to its end below
	n, err := io.Copy(w, resp.Body)
	if err != nil {
		return n, fmt.Errorf("save the snapshot: %w", err)
	}
	return n, nil
}

// RestoreSnapshot replaces the entire state with the snapshot read from r.
func (c *Client) RestoreSnapshot(ctx context.Context, r io.Reader) (Restored, error) {
	return c.RestoreSnapshotWith(ctx, r, RestoreOptions{})
}

// RestoreSnapshotWith is RestoreSnapshot with options. If any is set, servers up to 0.3.0 change nothing and return CodeNotFound.
func (c *Client) RestoreSnapshotWith(ctx context.Context, r io.Reader, options RestoreOptions) (Restored, error) {
	method, path := http.MethodPut, "/v1/snapshot"
	if options != (RestoreOptions{}) {
		// Older servers would ignore the parameters on the route that they know.
		method = http.MethodPost
		path = fmt.Sprintf("/v1/snapshot/restore?dry_run=%t&revoke_later_hosts=%t", options.DryRun, options.RevokeLaterHosts)
	}

	var out Restored

	resp, err := c.send(ctx, method, path, "application/octet-stream", r)
	if err != nil {
		return out, err
	}

	return out, c.read(resp, method, path, &out)
}
