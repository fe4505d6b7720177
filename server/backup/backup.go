// Package backup saves a cluster's entire state to encrypted snapshot files and restores it from them.
//
// A file consists of a magic line, a plain JSON header, the state in encrypted chunks, and the SHA-256 of everything before it.
// Without the cluster key, a reader learns only the header and the size. The chunks use the STREAM construction (Hoang,
// Reyhanitabar, Rogaway, Vizár: "Online Authenticated-Encryption and its Nonce-Reuse Misuse-Resistance", 2015) over
// AES-256-GCM: the nonce numbers the chunks and marks the last one, so modified, removed, reordered, repeated or truncated
// chunks are detected. Each file has its own key, derived from the cluster key, a random salt and the header, so a modified
// header is detected as well.
package backup

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/store"
)

// Cluster describes the cluster whose state is saved or restored.
type Cluster struct {
	TrustDomain string
	// Key encrypts new snapshots. Restore also accepts snapshots encrypted with OtherKeys.
	Key       ca.ClusterKey
	OtherKeys []ca.ClusterKey
	// Rewrap, unless nil, returns a record with its secrets wrapped under Key, so that a snapshot needs only one key.
	Rewrap func(store.Pair) store.Pair
	// Server and Version are written to the header of a new snapshot.
	Server, Version string
}

// Save writes a snapshot of the current state, including every write that was acknowledged before the
// call. After an error, w does not hold a snapshot.
func Save(ctx context.Context, w io.Writer, e store.Engine, c Cluster, now time.Time) (Header, error) {
	if _, err := e.Barrier(ctx); err != nil {
		return Header{}, fmt.Errorf("save a snapshot: %w", err)
	}
	all, err := e.List(ctx, "")
	if err != nil {
		return Header{}, fmt.Errorf("save a snapshot: %w", err)
	}
	id, err := c.Key.ID()
	if err != nil {
		return Header{}, fmt.Errorf("save a snapshot: %w", err)
	}
	if c.Rewrap != nil {
		all.Pairs = slices.Clone(all.Pairs)
		for i, pair := range all.Pairs {
			all.Pairs[i] = c.Rewrap(pair)
		}
	}
	h := Header{
		TrustDomain: c.TrustDomain, ClusterKey: id, Server: c.Server, Version: c.Version,
		Created: now.UTC().Truncate(time.Second), Position: all.Position,
	}
	out, err := newWriter(w, h, c.Key)
	if err != nil {
		return h, err
	}
	if err := store.WriteDump(out, all); err != nil {
		return h, fmt.Errorf("save a snapshot: %w", err)
	}
	if err := out.Close(); err != nil {
		return h, fmt.Errorf("save a snapshot: %w", err)
	}
	return h, nil
}

// kindOf returns the table that a key belongs to.
func kindOf(key string) string {
	kind, _, _ := strings.Cut(key, "/")
	return kind
}
