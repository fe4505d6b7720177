package roles

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
)

// Store keeps records for the next process, which would otherwise return to a superseded holder.
type Store interface {
	Load() ([]Record, error)
	Save([]Record) error
}

// Record is what a caller knows about an instance that contradicts its plan.
type Record struct {
	Knowledge

	Source  spiffe.ID        `json:"source"`
	Service spiffe.ID        `json:"service"`
	Planned proxy.RoleMember `json:"planned"`
}

// load restores the previous process's groups, for the first plan to update. t.mu must be held.
func (t *Tracker) load() {
	if t.loaded || t.cfg.Store == nil {
		return
	}

	t.loaded = true

	records, err := t.cfg.Store.Load()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		t.cfg.Log.Error("ignoring the saved results of role probes", slog.Any("error", err))
	}

	for _, r := range records {
		key := groupKey{r.Source, r.Service}
		if t.groups[key] == nil {
			t.groups[key] = newGroup()
		}

		t.groups[key].members[keyOf(r.Planned)] = &member{Knowledge: r.Knowledge, planned: r.Planned}
	}

	t.saved = t.records()
}

// records returns the set of records to save. t.mu must be held.
func (t *Tracker) records() map[Record]bool {
	records := map[Record]bool{}

	for key, g := range t.groups {
		for _, m := range g.members {
			if !m.agreesWithPlan() {
				records[Record{Knowledge: m.Knowledge, Source: key.source, Service: key.service, Planned: m.planned}] = true
			}
		}
	}

	return records
}

// save writes the records if they have changed.
func (t *Tracker) save(ctx context.Context) {
	t.mu.Lock()
	records, before := t.records(), t.saved
	t.saved = records
	t.mu.Unlock()

	if t.cfg.Store == nil || maps.Equal(records, before) {
		return
	}

	if err := t.cfg.Store.Save(slices.Collect(maps.Keys(records))); err != nil {
		t.cfg.Log.LogAttrs(ctx, slog.LevelError, "cannot save the results of role probes", slog.Any("error", err))
	}
}
