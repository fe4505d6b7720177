package client

import (
	"context"
	"net/http"
	"time"
)

// KeyState is the state of a cluster key.
type KeyState string

// The states of a cluster key.
const (
	// KeyNew follows the active key in a server's key file, and waits for a rotation.
	KeyNew KeyState = "new"
	// KeyActive encrypts secrets and snapshots, signs audit records and admits servers.
	KeyActive KeyState = "active"
	// KeyRetiring is the previous key while a rotation is in progress.
	KeyRetiring KeyState = "retiring"
	// KeyRetired only opens older snapshots and verifies older audit records.
	KeyRetired KeyState = "retired"
	// KeyUnused precedes the active key in a key file, and was never active in this cluster. It only opens snapshots.
	KeyUnused KeyState = "unused"
)

// ClusterKeys is the status of the cluster keys. It names keys by ID, which reveals nothing about them.
type ClusterKeys struct {
	Active string `json:"active"`
	// Rotating is true until the previous key is retired on every server that responds.
	Rotating bool         `json:"rotating"`
	Keys     []ClusterKey `json:"keys"`
	Servers  []ServerKeys `json:"servers"`
}

// ClusterKey is the status of one key.
type ClusterKey struct {
	ID    string   `json:"id"`
	State KeyState `json:"state"`
	// Since is when a rotation or a restore gave the key its state.
	Since time.Time `json:"since,omitzero"`
	// Servers lists the servers that have the key in their key file.
	Servers []string `json:"servers"`
	// Secrets counts the stored secrets that are encrypted with the key.
	Secrets int `json:"secrets"`
}

// ServerKeys is what one server reports about its keys.
type ServerKeys struct {
	Name string `json:"name"`
	// Responded is false for a server that is unreachable. Only Name and Problem are set then.
	Responded bool   `json:"responded"`
	Problem   string `json:"problem,omitempty"`
	// Active is the key that the server uses. File lists the keys in its key file, and New those that a rotation can activate.
	Active string   `json:"active,omitempty"`
	File   []string `json:"file,omitempty"`
	New    []string `json:"new,omitempty"`
	// AuditKey is the cluster key whose subkey signs the server's audit log, from record AuditSince on. AuditSince is 0 if the key
	// was never rotated there.
	AuditKey   string `json:"audit_key,omitempty"`
	AuditSince uint64 `json:"audit_since,omitempty"`
}

// RotateKeyRequest asks to activate another cluster key.
type RotateKeyRequest struct {
	// Key is the ID of the new key, which every server must have in its key file.
	Key string `json:"key"`
	// SkipServers names unreachable servers to rotate without. They can't rejoin until they have the new key.
	SkipServers []string `json:"skip_servers,omitempty"`
}

// ClusterKeys returns the cluster keys, and which servers have them.
func (c *Client) ClusterKeys(ctx context.Context) (ClusterKeys, error) {
	return do[ClusterKeys](ctx, c, http.MethodGet, "/v1/operator/keys", nil)
}

// RotateClusterKey starts a cluster key rotation, which the servers complete automatically. It is safe to retry.
func (c *Client) RotateClusterKey(ctx context.Context, req RotateKeyRequest) (ClusterKeys, error) {
	return do[ClusterKeys](ctx, c, http.MethodPost, "/v1/operator/keys/rotate", req)
}
