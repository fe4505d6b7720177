package state

import (
	"context"
	"errors"
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
)

// needLevel raises the cluster's feature level to the level that a write needs, if every member supports it. The level is raised only on
// demand, so that an upgrade can be rolled back until a new feature is used.
func (tx *Tx) needLevel(need int, what string) error {
	if need <= tx.base.FeatureLevel() {
		return nil
	}
	cluster, ok := Clusters.Get(tx, Singleton{})
	if cluster.Value.FeatureLevel >= need {
		return nil // raised by an earlier write in this transaction
	}
	behind := tx.base.programsBelow(need)
	if !ok || cluster.Err != nil || need > catalog.FeatureLevel {
		behind = []string{"the servers"}
	}
	if len(behind) > 0 {
		return fmt.Errorf("%w: %s needs feature level %d: first upgrade or remove %s", ErrFeatureLevel, what, need, abbreviate(behind))
	}
	if err := tx.needProxies(need, what); err != nil {
		return err
	}
	cluster.Value.FeatureLevel = need
	return Clusters.Put(tx, Singleton{}, cluster.Value)
}

// abbreviate joins the first few names, and counts the rest.
func abbreviate(names []string) string {
	const most = 5

	return abbrev.List(names, most)
}

// programsBelow returns the servers, and the nodes whose agents don't support a feature level, except those that have left.
func (s *Snapshot) programsBelow(level int) (names []string) {
	for name, server := range Servers.All(s) {
		if server.Err != nil || server.Value.ID != "" && server.Value.FeatureLevel < level {
			names = append(names, "server "+name)
		}
	}
	for name, node := range NodeStatuses.All(s) {
		if _, member := Leases.Get(s, name); member && node.Value.FeatureLevel < level {
			names = append(names, "node "+name)
		}
	}
	return names
}

// FeatureLevel returns the cluster's feature level after the transaction's writes so far.
func (tx *Tx) FeatureLevel() int {
	cluster, _ := Clusters.Get(tx.Peek(), Singleton{})

	return max(catalog.MinFeatureLevel, cluster.Value.FeatureLevel)
}

// StoreMinLevel raises a stored feature level that is below catalog.MinFeatureLevel. No write is checked against the levels up to
// that one, so the releases that lack any of them must refuse to open the state. The reported level doesn't change.
func (tx *Tx) StoreMinLevel() error {
	cluster, ok := Clusters.Get(tx, Singleton{})
	if !ok || cluster.Err != nil {
		return errors.New("the cluster record is missing or unreadable")
	}
	if cluster.Value.FeatureLevel >= catalog.MinFeatureLevel {
		return nil
	}

	cluster.Value.FeatureLevel = catalog.MinFeatureLevel

	return Clusters.Put(tx, Singleton{}, cluster.Value)
}

// A LevelChange is the cluster's feature level before and after a write.
type LevelChange struct {
	From, To int
	creator  int
}

// LevelChangeTo returns the change from the snapshot's feature level to another one.
func (s *Snapshot) LevelChangeTo(level int) LevelChange {
	cluster, _ := Clusters.Get(s, Singleton{})

	return LevelChange{From: s.FeatureLevel(), To: level, creator: cluster.Value.CreatorLevel}
}

// LimitsDowngrade reports whether the change rules out a version that the cluster has run. A new cluster has no version to go back to.
func (c LevelChange) LimitsDowngrade() bool { return c.To > max(c.From, c.creator) }

// Warning explains a raised level to the user, in words that also fit a dry run.
func (c LevelChange) Warning() string {
	return fmt.Sprintf("this change raises the cluster's feature level from %d to %d, which rules out a downgrade to versions without feature level %[2]d",
		c.From, c.To)
}

type levelChangeKey struct{}

// TrackLevel returns a context whose updates fill in the returned change if it limits a downgrade, whether or not they are then
// committed. Such updates must not be concurrent.
func TrackLevel(ctx context.Context) (context.Context, *LevelChange) {
	change := &LevelChange{}

	return context.WithValue(ctx, levelChangeKey{}, change), change
}

// withLevelTracking wraps an update's function if ctx derives from TrackLevel.
func withLevelTracking(ctx context.Context, fn func(*Tx) error) func(*Tx) error {
	tracked, ok := ctx.Value(levelChangeKey{}).(*LevelChange)
	if !ok {
		return fn
	}

	return func(tx *Tx) error {
		err := fn(tx)

		if change := tx.base.LevelChangeTo(tx.FeatureLevel()); change.LimitsDowngrade() {
			*tracked = change
		}

		return err
	}
}
