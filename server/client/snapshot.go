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
	// Reopened lists the denied calls that the restore allows again. 0.7.0 servers omit it.
	Reopened *ReopenedCalls `json:"reopened,omitempty"`
	// DryRun means that nothing was changed, so Position equals Before.
	DryRun bool `json:"dry_run,omitempty"`
}

// ReopenedCalls lists the calls that are denied before a restore, and allowed after it.
type ReopenedCalls struct {
	Calls []ReopenedCall `json:"calls"`
	// Omitted counts the calls that didn't fit in the response.
	Omitted int `json:"omitted,omitzero"`
}

// ReopenedCall describes the access that a restore gives to a source.
type ReopenedCall struct {
	// Source is written as in an intention. A wildcard stands for the callers that no narrower intention names.
	Source      string `json:"source"`
	Destination string `json:"destination"`
	// Ports is empty unless the access is limited to these ports.
	Ports []string `json:"ports,omitempty"`
	// Conditional means that the source already has some access, but the restore changes or removes the HTTP rules or
	// JWT conditions that limit it.
	Conditional bool `json:"conditional,omitzero"`
	// From is zero unless the two states differ only from that time on, because an intention expires.
	From time.Time `json:"from,omitzero"`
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

// RestoreSnapshotWith is RestoreSnapshot with options.
func (c *Client) RestoreSnapshotWith(ctx context.Context, r io.Reader, options RestoreOptions) (Restored, error) {
	path := fmt.Sprintf("/v1/snapshot/restore?dry_run=%t&revoke_later_hosts=%t", options.DryRun, options.RevokeLaterHosts)

	var out Restored

	resp, err := c.send(ctx, http.MethodPost, path, "application/octet-stream", r)
	if err != nil {
		return out, err
	}

	return out, c.read(resp, http.MethodPost, path, &out)
}
