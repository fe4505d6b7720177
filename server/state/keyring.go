package state

import (
	"slices"
	"time"
)

// Keyring records which cluster key is active and which are retired. It names keys by ID, and contains no secret.
type Keyring struct {
	// Serial grows with every change. Servers keep a copy on disk, and so notice a store that went back in time.
	Serial uint64 `json:"serial"`
	// Active is the key that wraps secrets and encrypts snapshots. Since is when it replaced another key.
	Active string    `json:"active"`
	Since  time.Time `json:"since,omitzero"`
	// Retiring is the previous key while a rotation is in progress. It still admits servers.
	Retiring string       `json:"retiring,omitempty"`
	Retired  []RetiredKey `json:"retired,omitempty"`
}

// RetiredKey is a cluster key that never admits a server again.
type RetiredKey struct {
	ID string    `json:"id"`
	At time.Time `json:"at"`
}

// IsRetired reports whether the key with this ID is retired.
func (k Keyring) IsRetired(id string) bool {
	return slices.ContainsFunc(k.Retired, func(r RetiredKey) bool { return r.ID == id })
}

// Retire returns a copy in which the given keys are retired too. It skips the active key.
func (k Keyring) Retire(keys ...RetiredKey) Keyring {
	for _, key := range keys {
		if key.ID != "" && key.ID != k.Active && !k.IsRetired(key.ID) {
			k.Retired = append(slices.Clip(k.Retired), key)
		}
	}
	return k
}

// Keyrings has one record once the cluster key has rotated. Its key sorts directly before the key in Clusters, which a restore
// relies on.
var Keyrings = singleton[Keyring]("cluster-keyring")
