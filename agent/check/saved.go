package check

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"

	"github.com/meshd/meshd/agent/statedir"
)

// statesFile stores health check results for the next process.
const statesFile = "checks.json"

// LoadStates returns the health check results saved by the previous process.
func LoadStates(dir statedir.Dir, log *slog.Logger) map[string][]State {
	data, err := dir.Read(statesFile)
	var earlier map[string][]State
	if err == nil {
		err = json.Unmarshal(data, &earlier)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Error("ignoring the saved health check results; instances are critical until checked", slog.Any("error", err))
	}
	return earlier
}

// SaveStates returns a function that saves health check results for the next process. It logs only
// the first of consecutive failures.
func (g *Group) SaveStates(dir statedir.Dir, log *slog.Logger) func(context.Context) {
	failed := false
	return func(ctx context.Context) {
		data, err := json.Marshal(g.All())
		if err == nil {
			err = dir.Write(statesFile, data)
		}
		if err != nil && !failed {
			log.ErrorContext(ctx, "cannot save health check results to disk", slog.Any("error", err))
		}
		failed = err != nil
	}
}
