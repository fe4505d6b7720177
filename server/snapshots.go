package server

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/internal/restore"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
)

// Snapshots is the snapshots block of server.hcl, which configures the leader's scheduled snapshots.
type Snapshots struct {
	// Enabled defaults to true.
	Enabled *bool `json:"enabled,omitempty"`
	// Interval is the time between snapshots. The default is one hour, and the minimum is one minute.
	Interval catalog.Duration `json:"interval,omitzero"`
	// Retain is the number of recent snapshots to keep (default 24). Beyond those, each day's last snapshot is kept for RetainDays days
	// (default 7).
	Retain     int `json:"retain,omitempty"`
	RetainDays int `json:"retain_days,omitempty"`
	// MaxMiB limits the total size of all snapshots (default 1024).
	MaxMiB int `json:"max_mib,omitempty"`
	// Dir defaults to the snapshots directory in DataDir.
	Dir string `json:"dir,omitempty"`
}

const minSnapshotInterval = time.Minute

func (c Snapshots) withDefaults(dataDir string) Snapshots {
	c.Interval = cmp.Or(c.Interval, catalog.Duration(time.Hour))
	c.Retain = cmp.Or(c.Retain, 24)
	c.RetainDays = cmp.Or(c.RetainDays, 7)
	c.MaxMiB = cmp.Or(c.MaxMiB, 1024)
	c.Dir = cmp.Or(c.Dir, filepath.Join(dataDir, "snapshots"))
	return c
}

func (c Snapshots) validate(p *catalog.Problems) {
	if d := c.Interval.Std(); d != 0 && d < minSnapshotInterval {
		p.Add("snapshots.interval", "%s is too short: must be at least %s; to disable snapshots, set enabled = false", d, minSnapshotInterval)
	}
	for _, n := range []struct {
		field string
		value int
	}{{"snapshots.retain", c.Retain}, {"snapshots.retain_days", c.RetainDays}, {"snapshots.max_mib", c.MaxMiB}} {
		if n.value < 0 {
			p.Add(n.field, "must not be negative, got %d", n.value)
		}
	}
}

// schedule returns the keeper's schedule.
func (c Snapshots) schedule() backup.Schedule {
	s := backup.Schedule{Interval: c.Interval.Std(), Retain: c.Retain, Days: c.RetainDays, MaxBytes: int64(c.MaxMiB) << 20}
	if c.Enabled != nil && !*c.Enabled {
		s.Interval = 0
	}
	return s
}

func (m *member) newKeeper(from store.Engine) *backup.Keeper {
	schedule := func() backup.Schedule { return m.live.now().Snapshots.schedule() }
	return backup.NewKeeper(m.config.Snapshots.Dir, schedule, m.live.changed.Next, from, m.backupCluster, m.log)
}

// rescue takes a snapshot when an external store has lost the state, leaving the only copies in the servers' memory.
func (m *member) rescue(ctx context.Context) error {
	for saved := (catalog.Position{}); len(m.external) > 0; {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(time.Second):
		}
		where, _ := m.engine.Current()
		at := m.state.Snapshot().Position()
		if e := m.external[where]; e == nil || at == saved || !errors.Is(e.Problem(), external.ErrGone) {
			continue
		}
		path, err := m.newKeeper(unconfirmed{m.engine}).Take(ctx, time.Now())
		if path == "" {
			m.log.ErrorContext(ctx, "the store has lost the state, and this server could not save its in-memory copy; retrying", slog.Any("error", err))
			continue
		}
		saved = at
		m.log.ErrorContext(ctx, "the store has lost the state; this server saved its in-memory copy as a snapshot", slog.String("path", path))
	}
	return nil
}

// unconfirmed is an engine whose reads skip the store's barrier.
type unconfirmed struct{ store.Engine }

// Barrier implements store.Engine.
func (unconfirmed) Barrier(context.Context) (store.Position, error) { return store.Position{}, nil }

func (m *member) snapshots() restore.Snapshots {
	return restore.Snapshots{
		Engine: m.engine, Cluster: m.backupCluster, Keys: m.keys, State: m.state, Authority: m.authority, TrustDomain: m.config.TrustDomain,
	}
}

// backupCluster describes the cluster for its snapshots.
func (m *member) backupCluster() backup.Cluster {
	return m.keys.Backup(backup.Cluster{TrustDomain: m.config.TrustDomain, Server: m.name, Version: m.config.Version})
}
