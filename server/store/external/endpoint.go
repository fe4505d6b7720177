// Package external implements store.Engine on an external key-value store such as etcd or Consul. It serves lists and watches
// from an in-memory replica of the state, and sends writes and barriers to one of the store's Endpoints. ../DESIGN.md explains
// the design.
package external

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/meshd/meshd/server/store"
)

// Errors of endpoints.
var (
	// ErrCompacted means that the store no longer has the changes since a revision.
	ErrCompacted = errors.New("the history has been compacted")
	// ErrLeaseLost means that a lease has expired or was revoked.
	ErrLeaseLost = errors.New("the lease has expired")
)

// Endpoint is a client for one address of a store. Keys are relative to the cluster's prefix. Methods are safe for concurrent
// use and connect on demand. Errors wrap store.ErrUnusable if the store rejects this client.
type Endpoint interface {
	// Address returns the endpoint's address, for display.
	Address() string
	// Read returns the pairs under the prefixes, all at one revision that a quorum has confirmed to be the latest.
	Read(ctx context.Context, prefixes ...string) ([]Pair, error)
	// Count returns the number of keys under a prefix, confirmed by a quorum, without fetching their values.
	Count(ctx context.Context, prefix string) (int, error)
	// Write applies all of w or nothing, and returns the ModRevision of the keys that it has
	// put. Nothing was applied after store.ErrConflict, store.ErrTooLarge, store.ErrUnusable and
	// store.ErrNoLeader. After every other error the outcome is unknown.
	Write(ctx context.Context, w Write) (revision uint64, err error)
	// Watch passes the writes after a revision of HeadKey to apply, in order, until apply or the connection fails. It may omit writes that
	// don't put HeadKey, and values that a later commit in the same call overwrites. It may return ErrCompacted.
	Watch(ctx context.Context, after uint64, apply func([]store.Commit) error) error

	// Grant creates a lease, which lasts for at least ttl after each call to Grant or Renew.
	Grant(ctx context.Context) (lease string, ttl time.Duration, err error)
	// Renew extends a lease, or fails with ErrLeaseLost.
	Renew(ctx context.Context, lease string) error
	// Revoke ends a lease, if it exists, and deletes its keys.
	Revoke(ctx context.Context, lease string) error

	// Close releases the connections.
	Close() error
}

// Pair is a key as an Endpoint reads it.
type Pair struct {
	store.Pair

	// Leased reports whether the store deletes the key when a lease ends.
	Leased bool
}

// Quota is implemented by an Endpoint whose store refuses writes when it is full, and still serves reads.
type Quota interface {
	// CheckQuota returns an error that wraps store.ErrDiskFull if the store is full. It changes no key.
	CheckQuota(ctx context.Context) error
}

// Write is a transaction of an Endpoint.
type Write struct {
	Checks []store.Check
	Ops    []store.Op
	// Drop, if set, is a prefix whose keys are deleted.
	Drop string
	// Lease, if set, owns the keys that are put.
	Lease string
}

// The engine's keys. One read of metaPrefix returns everything except the pairs.
const (
	metaPrefix = "meta/"
	// HeadKey holds the name of the current generation. Every commit puts it last, so its revision
	// is the position.
	HeadKey       = metaPrefix + "head"
	identityKey   = metaPrefix + "identity" // random, written once
	stageKey      = metaPrefix + "stage"
	restoredKey   = metaPrefix + "restored" // names a generation that was restored and must be replaced
	leaderKey     = metaPrefix + "leader"
	serversPrefix = metaPrefix + "servers/"
)

// currentKey exists, unchanged, while a generation is the current one.
func currentKey(generation string) string { return metaPrefix + "current/" + generation }

func pairsPrefix(generation string) string { return "g/" + generation + "/" }

// fenceKey exists while a generation is staged. A restored store can reuse stageKey's revision for another stage, but
// not this name. It is the generation's empty key, so that servers of any version delete it along with the stage.
func fenceKey(generation string) string { return pairsPrefix(generation) }

func put(key, value string) store.Op { return store.Op{Key: key, Value: []byte(value)} }

// meta is the result of one read of metaPrefix.
type meta struct {
	asked time.Time
	pairs map[string]store.Pair
	// orphans are leader and server keys that have no lease, and are omitted from pairs. Tools that copy a store leave them behind, and they
	// never expire.
	orphans []store.Check
}

// add records a pair that was read under metaPrefix.
func (m *meta) add(p Pair) {
	if !p.Leased && (p.Key == leaderKey || strings.HasPrefix(p.Key, serversPrefix)) {
		m.orphans = append(m.orphans, store.Check{Key: p.Key, ModRevision: p.ModRevision})
	} else {
		m.pairs[p.Key] = p.Pair
	}
}

func (m *meta) text(key string) string { return string(m.pairs[key].Value) }

// unchanged returns the check that a key is still as it was read.
func (m *meta) unchanged(key string) store.Check {
	return store.Check{Key: key, ModRevision: m.pairs[key].ModRevision}
}

func (m *meta) position() store.Position {
	return store.Position{Generation: m.text(HeadKey), Revision: m.pairs[HeadKey].ModRevision}
}
