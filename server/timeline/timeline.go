// Package timeline records mesh events. Each server keeps all events in a local file and sends the other servers any that they
// may be missing. Events bypass the store because they need no consensus, must not cost a commit, and matter most when there is
// no leader.
package timeline

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"log/slog"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/journal"
)

const (
	// Kept is the retention period for events.
	Kept = 30 * 24 * time.Hour
	// PerKind is the number of events retained for each kind, so that a flapping check can't evict intention changes. Within a kind, each
	// namespace gets a fair share.
	PerKind = 4000
	// slack is the number of events between prunings.
	slack      = 4000
	maxSummary = 512
)

// entry is an event with the sequence number at which this process learned of it.
type entry struct {
	client.TimelineEvent
	seq  uint64
	text []byte // the event as JSON, for the file and for each other server
	// replacedAt is the seq of an earlier event with the same ID, or 0. It lets List skip this one without the lock.
	replacedAt atomic.Uint64
}

// A share is a group of events that compete for retention.
type share struct{ kind, namespace string }

func shareOf(e *client.TimelineEvent) share { return share{e.Kind, fair.Namespace(e.Service)} }

// Timeline is one server's event log. It is safe for concurrent use. Create one with New.
type Timeline struct {
	journal *journal.Journal

	mu      sync.Mutex
	entries []*entry // by seq; append-only, because List reads it without the lock, so pruning makes a copy
	byID    map[string]*entry
	floor   map[share]time.Time // events up to this time were evicted
	seq     uint64
	pruned  uint64 // seq at the last pruning
}

// New returns an empty timeline, which Run keeps in a file.
func New(path string, log *slog.Logger) *Timeline {
	t := &Timeline{byID: map[string]*entry{}, floor: map[share]time.Time{}}
	t.journal = journal.New(journal.Config{Want: Want, Path: path, RewriteAfter: rewriteAfter, After: t.encodedAfter, Merge: t.merge, Log: log})
	return t
}

// Record adds an event without waiting for the disk or network. Time and ID may be empty. If events share an ID, the earliest is kept, so
// every server may record an event that all of them observe.
func (t *Timeline) Record(e client.TimelineEvent) { t.record(e, nil) }

// record is like Record. If text isn't nil, it is the line of JSON that e was decoded from, and record retains it.
func (t *Timeline) record(e client.TimelineEvent, text []byte) {
	now, given := time.Now(), e
	if e.ID == "" {
		e.ID = rand.Text()
	}
	if e.Time.IsZero() {
		e.Time = now
	}
	e.Time, e.Summary = e.Time.UTC(), abbrev.Text(strings.ToValidUTF8(e.Summary, ""), maxSummary)
	t.mu.Lock()
	defer t.mu.Unlock()
	known := t.byID[e.ID]
	if known != nil && !e.Time.Before(known.Time) || now.Sub(e.Time) > Kept || !e.Time.After(t.floor[shareOf(&e)]) {
		return
	}
	if text == nil || e != given {
		var err error
		if text, err = json.Marshal(e); err != nil {
			return // its year has five digits
		}
	}
	t.seq++
	if known != nil {
		known.replacedAt.Store(t.seq)
	}
	one := &entry{TimelineEvent: e, seq: t.seq, text: text}
	t.entries, t.byID[e.ID] = append(t.entries, one), one
	if t.seq-t.pruned >= slack {
		t.prune(now)
	}
	t.journal.Changed()
}

func newestFirst(a, b *entry) int {
	if order := b.Time.Compare(a.Time); order != 0 {
		return order
	}
	return cmp.Compare(a.ID, b.ID)
}

func (t *Timeline) replaced(e *entry) bool { return t.byID[e.ID] != e }

func (t *Timeline) prune(now time.Time) {
	t.entries = slices.DeleteFunc(slices.Clone(t.entries), t.replaced)
	byKind := map[string][]*entry{}
	for _, e := range slices.SortedFunc(slices.Values(t.entries), newestFirst) {
		if now.Sub(e.Time) > Kept {
			delete(t.byID, e.ID)
		} else {
			byKind[e.Kind] = append(byKind[e.Kind], e)
		}
	}
	for _, all := range byKind {
		_, dropped := fair.Keep(all, PerKind, func(e *entry) share { return shareOf(&e.TimelineEvent) })
		for _, e := range dropped {
			delete(t.byID, e.ID)
			if s := shareOf(&e.TimelineEvent); e.Time.Before(now) && e.Time.After(t.floor[s]) {
				t.floor[s] = e.Time
			}
		}
	}
	maps.DeleteFunc(t.floor, func(_ share, floor time.Time) bool { return now.Sub(floor) > Kept })
	t.entries, t.pruned = slices.DeleteFunc(t.entries, t.replaced), t.seq
}

// after returns the entries with a higher seq.
func (t *Timeline) after(seq uint64) []*entry {
	t.mu.Lock()
	defer t.mu.Unlock()
	i, _ := slices.BinarySearchFunc(t.entries, seq+1, func(e *entry, seq uint64) int { return cmp.Compare(e.seq, seq) })
	return slices.DeleteFunc(slices.Clone(t.entries[i:]), t.replaced)
}

// List returns the newest events for which wanted returns true, up to limit. wanted must not modify them.
func (t *Timeline) List(limit int, wanted func(*client.TimelineEvent) bool) client.Timeline {
	shared, total := t.newest(limit, wanted)

	copies := make([]client.TimelineEvent, len(shared))
	for i, e := range shared {
		copies[i] = *e
	}

	return client.Timeline{Events: copies, Total: total}
}

// Matching returns all events for which wanted returns true, newest first. Unlike List, it doesn't copy them, so neither
// wanted nor the caller may modify them.
func (t *Timeline) Matching(wanted func(*client.TimelineEvent) bool) []*client.TimelineEvent {
	shared, _ := t.newest(math.MaxInt, wanted)
	return shared
}

// newest returns up to limit of the wanted events, newest first, and how many there are in all.
func (t *Timeline) newest(limit int, wanted func(*client.TimelineEvent) bool) ([]*client.TimelineEvent, int) {
	t.mu.Lock()
	entries, seq := t.entries, t.seq
	t.mu.Unlock()

	var (
		oldest = time.Now().Add(-Kept)
		total  int
		newest []*entry
		cutoff *entry // the newest event that is known not to fit
	)

	// Events arrive roughly in order, so going backward, nearly all of them fall behind the cutoff and are only counted.
	for _, e := range slices.Backward(entries) {
		if at := e.replacedAt.Load(); at != 0 && at <= seq || e.Time.Before(oldest) || !wanted(&e.TimelineEvent) {
			continue
		}

		total++
		if cutoff != nil && newestFirst(cutoff, e) < 0 {
			continue
		}

		if newest = append(newest, e); len(newest)/2 > limit {
			slices.SortFunc(newest, newestFirst)
			newest, cutoff = newest[:limit], newest[limit]
		}
	}
	slices.SortFunc(newest, newestFirst)

	return events(newest[:min(len(newest), limit)]), total
}

func events(entries []*entry) []*client.TimelineEvent {
	out := make([]*client.TimelineEvent, len(entries))
	for i, e := range entries {
		out[i] = &e.TimelineEvent
	}
	return out
}
