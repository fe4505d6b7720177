package feed

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
)

const (
	// saveRate is the budget for saving endpoint changes, in bytes per second. It amounts to about 350 MB a day.
	saveRate = 4 << 10
	// saveOverhead approximates what a file system writes in addition to the content.
	saveOverhead = 16 << 10
	// minSaveDelay and maxSaveDelay bound how long an endpoint change stays unsaved.
	minSaveDelay = 5 * time.Second
	maxSaveDelay = 15 * time.Minute
	// saveBurst is how many saves of an obsolete cache may run ahead of the budget immediately. Further ones wait for minSaveDelay.
	saveBurst = 10
	// saveRetry is the wait after a failed save, unless a plan arrives first.
	saveRetry = 30 * time.Second
)

// planSaver decides when the applied plan is written to the cache. It is safe for concurrent use.
type planSaver struct {
	cache *DiskCache // nil disables saving
	log   *slog.Logger
	timer *time.Timer // fires when the owner must call flush

	mu        sync.Mutex
	unsaved   *delta.Plan   // nil if the cache is current, and has no appended changes
	saved     *proxy.Config // nil before the first save, and after a failure
	parts     delta.Parts   // of saved
	file      planFileState
	due       time.Time     // of the scheduled save; zero if there is none
	cost      time.Duration // the share of the budget that the last save used
	paidUntil time.Time     // when the budget covers all saves so far
}

func newPlanSaver(cache *DiskCache, log *slog.Logger) *planSaver {
	timer := time.NewTimer(maxSaveDelay)
	timer.Stop()

	return &planSaver{cache: cache, log: log, timer: timer}
}

// applied saves a plan now or later, depending on what changed.
func (s *planSaver) applied(ctx context.Context, plan delta.Plan, change delta.Change) {
	if s.cache == nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	s.unsaved = &plan
	debt := time.Until(s.paidUntil)

	switch {
	case s.saved == nil:
		s.save(ctx)
	case !change.Deferrable:
		s.saveChange(ctx)
	case change.Scope == delta.RevisionOnly:
	case !cacheIsObsolete(s.saved, &plan.Config, change):
		s.saveWithin(min(max(debt, minSaveDelay), maxSaveDelay))
	case debt < saveBurst*s.cost:
		s.save(ctx)
		s.charge()
	default:
		s.saveWithin(minSaveDelay)
	}
}

// saveWithin schedules a save, unless an earlier one is already scheduled.
func (s *planSaver) saveWithin(delay time.Duration) {
	due := time.Now().Add(delay)
	if s.due.IsZero() || due.Before(s.due) {
		s.due = due
		s.timer.Reset(delay)
	}
}

// flush saves the plan, unless the cache is current.
func (s *planSaver) flush(ctx context.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.unsaved != nil {
		s.save(ctx)
		s.charge()
	}
}

// saveChange is like save, but writes only what has changed if it can. A later save folds that into the file.
func (s *planSaver) saveChange(ctx context.Context) {
	var change planChange

	change.Put, change.Drop = s.parts.Diff(s.unsaved.Parts)
	if !s.cache.appendChange(&s.file, change) {
		s.save(ctx)
		return
	}

	s.saved, s.parts = &s.unsaved.Config, s.unsaved.Parts
	s.saveWithin(maxSaveDelay)
}

func (s *planSaver) save(ctx context.Context) {
	parts := s.unsaved.Parts.All()

	var err error
	if s.file, err = s.cache.savePlan(parts); err != nil {
		s.log.LogAttrs(ctx, slog.LevelError, "configuration was applied but could not be saved to disk", slog.Any("error", err))
		s.saved = nil
		s.cost = 0
		s.timer.Reset(saveRetry)

		return
	}

	size := saveOverhead
	for _, part := range parts {
		size += len(part.Name) + len(part.Hash) + len(part.JSON)
	}

	s.cost = min(time.Duration(size)*time.Second/saveRate, maxSaveDelay)
	s.saved, s.parts = &s.unsaved.Config, s.unsaved.Parts
	s.unsaved = nil
	s.due = time.Time{}
	s.timer.Stop()
}

// charge counts the last save against the budget. The debt is capped, so that a large deployment doesn't delay saves for days.
func (s *planSaver) charge() {
	debt := min(max(time.Until(s.paidUntil), 0), saveBurst*s.cost)
	s.paidUntil = time.Now().Add(debt + s.cost)
}

// Flush saves the changes whose save was delayed, and returns when they are on disk. Call it before starting a successor, and before
// reporting Draining, after which the process no longer owns the cache. It may be called from any goroutine.
func (c *Client) Flush(ctx context.Context) {
	if c.now() == Active {
		c.saver.flush(ctx)
	}
}
