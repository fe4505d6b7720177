package check

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/internal/changes"
)

const (
	// statesFile stores health check results for the next process.
	statesFile = "checks.json"
	// journalFile has the later changes. Each entry is like statesFile, but has only the changed instances.
	journalFile = "checks.journal"
)

// LoadStates returns the health check results saved by the previous process.
func LoadStates(dir statedir.Dir, log *slog.Logger) map[string][]State {
	data, entries, err := dir.Journal(statesFile, journalFile).Read(log)

	earlier := map[string][]State{}
	for _, entry := range append([][]byte{data}, entries...) {
		if err == nil {
			err = json.Unmarshal(entry, &earlier) // this replaces the states of the entry's instances
		}
	}

	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Error("ignoring the saved health check results; instances are critical until checked", slog.Any("error", err))
	}

	maps.DeleteFunc(earlier, func(_ string, states []State) bool { return len(states) == 0 })

	return earlier
}

// SaveStates saves health check results for the next process, until ctx is done. It logs only the first of consecutive failures.
func (g *Group) SaveStates(ctx context.Context, dir statedir.Dir) error {
	journal, follower := dir.Journal(statesFile, journalFile), g.Follow()
	failed := false

	rewrite := func(ctx context.Context) {
		data, err := json.Marshal(g.All())
		if err == nil {
			err = journal.Rewrite(data)
		}

		if err != nil && !failed {
			g.log.ErrorContext(ctx, "cannot save health check results to disk", slog.Any("error", err))
		}

		failed = err != nil
	}

	rewrite(ctx)
	defer rewrite(ctx) // 0.7.0 doesn't read the journal, so the next release can drop this

	return changes.Follow(func(ctx context.Context) {
		changed := g.statesOf(follower.Take())
		if len(changed) == 0 {
			return
		}

		if entry, err := json.Marshal(changed); err != nil || !journal.Append(entry) {
			rewrite(ctx)
		}
	}, g.Changed)(ctx)
}

// statesOf is like All, for some instances. It includes those without states.
func (g *Group) statesOf(instances map[string]bool) map[string][]State {
	g.mu.Lock()
	defer g.mu.Unlock()

	states := make(map[string][]State, len(instances))
	for instance := range instances {
		states[instance] = g.savedStates(instance)
	}

	return states
}
