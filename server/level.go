package server

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store/migrate"
)

// migratedLevel is the feature level that a migration leaves in the old store, so that no version can start from it.
const migratedLevel = math.MaxInt32

// minLevelRetry is the pause after a failed write of the minimum feature level.
const minLevelRetry = 250 * time.Millisecond

// levelFile returns the path of the local copy of the cluster's feature level, which Check reads instead of the store. With Raft, the
// file is in the store's directory, so it is deleted with the state.
func levelFile(config Config, storeName string) string {
	if storeName == client.StoreRaft {
		return filepath.Join(storeDir(config), "feature-level")
	}

	return filepath.Join(config.DataDir, "external-feature-level")
}

// readLevel returns 0 if the file is missing or corrupt.
func readLevel(path string) int {
	data, err := os.ReadFile(filepath.Clean(path))
	if err != nil {
		return 0
	}

	level, err := strconv.Atoi(strings.TrimSpace(string(data)))
	if err != nil {
		return 0
	}

	return level
}

// checkLevel rejects a recorded feature level that this version doesn't support. Startup checks the store instead, because the record
// may be stale.
func checkLevel(config Config) error {
	storeName, known, _ := findHome(config) // checkStores reports the error
	if storeName != client.StoreRaft && !known {
		return nil // any record is from an earlier cluster
	}

	path := levelFile(config, storeName)
	if level := readLevel(path); level > catalog.FeatureLevel {
		return fmt.Errorf("%w: according to %s, the cluster is at feature level %d, but this binary supports only level %d; install a newer version",
			ErrTooOld, path, level, catalog.FeatureLevel)
	}

	return nil
}

// keepMinLevel raises the stored feature level to catalog.MinFeatureLevel whenever it is lower, until ctx is done. That happens on the
// first start, and after a server of the previous release has restored an old snapshot.
func keepMinLevel(ctx context.Context, st *state.State, log *slog.Logger) error {
	for {
		snapshot := st.Snapshot()

		var retry <-chan time.Time
		if cluster, _ := state.Clusters.Get(snapshot, state.Singleton{}); cluster.Value.FeatureLevel < catalog.MinFeatureLevel {
			if _, err := st.Update(ctx, (*state.Tx).StoreMinLevel); err != nil {
				log.DebugContext(ctx, "cannot store the minimum feature level; retrying", slog.Any("error", err))
				retry = time.After(minLevelRetry)
			}
		}

		select {
		case <-st.ChangedIn(snapshot, state.Clusters.Kind()):
		case <-retry:
		case <-ctx.Done():
			return nil
		}
	}
}

// followLevel keeps levelFile up to date until ctx is done, and then updates it one last time. It also logs each increase that limits a downgrade.
func followLevel(ctx context.Context, config Config, engine *migrate.Switch, st *state.State, log *slog.Logger) error {
	previous := st.Snapshot().FeatureLevel()

	for {
		stopping := ctx.Err() != nil
		storeName, migrated := engine.Current()
		snapshot := st.Snapshot()

		if level := snapshot.FeatureLevel(); level != migratedLevel {
			change := snapshot.LevelChangeTo(level)
			if change.From = previous; change.LimitsDowngrade() {
				log.InfoContext(ctx, "the cluster's feature level was raised, which limits downgrades", slog.Int("from", change.From), slog.Int("to", level))
			}
			previous = level

			if err := writeLevel(levelFile(config, storeName), level); err != nil {
				log.WarnContext(ctx, "cannot record the feature level", slog.Any("error", err))
			}
		}

		if stopping {
			return nil //nolint:nilerr // cancellation is a normal stop
		}

		select {
		case <-st.ChangedIn(snapshot, state.Clusters.Kind()):
		case <-migrated:
		case <-ctx.Done():
		}
	}
}

func writeLevel(path string, level int) error {
	if readLevel(path) == level {
		return nil
	}

	return system.WriteDurably(path, fmt.Appendln(nil, level))
}
