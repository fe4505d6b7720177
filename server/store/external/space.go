package external

import (
	"context"
	"log/slog"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

const (
	// spaceInterval is how often each member's size is measured.
	spaceInterval = 15 * time.Second
	// spaceMaxAge is how long a measurement stays valid, so that a member's restart doesn't resolve its alert.
	spaceMaxAge = 5 * time.Minute
)

// Space is the size of one member's database, and the size at which the store rejects writes. Both are in bytes.
type Space struct {
	Address     string
	Used, Quota int64
}

// SpaceReporter is implemented by an Endpoint whose store may reveal its size and quota.
type SpaceReporter interface {
	// Space fails if the member doesn't reveal both. The quota is negative if it is disabled.
	Space(ctx context.Context) (Space, error)
}

// spaceReading is what the engine knows about one member's size.
type spaceReading struct {
	Space

	measured time.Time
	failing  bool
}

// Fullest returns the member that is closest to its quota. It returns false if no member has revealed one recently.
func (e *Engine) Fullest() (fullest Space, known bool) {
	readings := e.space.Load()
	if readings == nil {
		return Space{}, false
	}

	highest := 0.0
	for _, reading := range *readings {
		if reading.Quota <= 0 || time.Since(reading.measured) > spaceMaxAge {
			continue
		}
		if share := float64(reading.Used) / float64(reading.Quota); share >= highest {
			fullest, highest, known = reading.Space, share, true
		}
	}
	return fullest, known
}

// watchSpace keeps Fullest up to date until ctx is done. It measures every endpoint, because members differ in size,
// and a single full one stops all writes.
func (e *Engine) watchSpace(ctx context.Context) {
	readings := make([]spaceReading, len(e.config.Endpoints))

	for ok := true; ok; ok = retry.Sleep(ctx, spaceInterval) {
		if e.Problem() != nil {
			continue // don't add load to a struggling store
		}

		next := make([]spaceReading, len(readings))
		for i, endpoint := range e.config.Endpoints {
			next[i] = e.measureSpace(ctx, endpoint, readings[i])
		}
		e.space.Store(&next)
		readings = next
	}
}

// measureSpace returns a new reading, or the last one if the measurement fails.
func (e *Engine) measureSpace(ctx context.Context, endpoint Endpoint, last spaceReading) spaceReading {
	reporter, ok := endpoint.(SpaceReporter)
	if !ok {
		return last
	}

	bounded, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	space, err := reporter.Space(bounded)
	if err == nil {
		return spaceReading{Space: space, measured: time.Now()}
	}

	if !last.failing && ctx.Err() == nil {
		e.log.WarnContext(ctx, "cannot read a store member's quota, so it may fill up without a warning",
			slog.String("endpoint", endpoint.Address()), slog.Any("error", err))
	}
	last.failing = true
	return last
}
