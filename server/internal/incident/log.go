package incident

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/internal/journal"
)

const (
	// wantIncidents names the journal of incidents.
	wantIncidents = "incidents"
	// Retention is how long a record is kept after its alert was last seen.
	Retention = 30 * 24 * time.Hour
	// MaxResolved is the number of resolved alerts that are kept. Each team gets a fair share.
	MaxResolved = 10_000
	// MaxOpen limits the active alerts on record, plus the headroom of fair.Admits.
	MaxOpen = 4000
	// MaxOccurrences limits the records of one alert, so that it can't evict the rest of its team's history.
	MaxOccurrences = 200
	// PruneEvery is the number of changes between evictions.
	PruneEvery = 1000
	// maxRecordBytes limits an open record. It must be able to end, even if its acknowledgment and silence make it larger.
	maxRecordBytes = 16 << 10
)

// An entry is a record with its ID and its encoding.
type entry struct {
	record
	journal.Entry

	recordID string
}

// A history holds the records of each alert, oldest first, by the alert's digest. Its slices are never modified.
type history map[string][]*entry

// find returns the record with an ID, or nil.
func (h history) find(id string) *entry {
	digest, second := parseID(id)

	for _, e := range slices.Backward(h[digest]) {
		if e.First.Unix() <= second && second <= e.reach().Unix() {
			return e
		}
	}

	return nil
}

// latest returns the newest record of an alert, or nil.
func (h history) latest(alertID string) *entry {
	entries := h[digestOf(alertID)]
	if len(entries) == 0 {
		return nil
	}

	return entries[len(entries)-1]
}

// matching returns the records for which keep returns true, in no particular order.
func (h history) matching(keep func(*entry) bool) (found []*entry) {
	for _, entries := range h {
		for _, e := range entries {
			if keep(e) {
				found = append(found, e)
			}
		}
	}

	return found
}

// A Log is one server's copy of the records. It is safe for concurrent use.
type Log struct {
	// Journal persists and replicates the records. The Log's owner loads and runs it.
	Journal *journal.Journal

	teamOfNode func(string) string

	mu      sync.Mutex
	records history
	floor   map[string]time.Time // each team's records that ended by this time were evicted
	seq     uint64
	pruned  uint64 // seq at the last eviction
}

// NewLog returns an empty Log. teamOfNode returns the same name for all nodes of a team, and may be nil.
func NewLog(path string, teamOfNode func(node string) string, log *slog.Logger) *Log {
	l := &Log{teamOfNode: teamOfNode, records: history{}, floor: map[string]time.Time{}}
	l.Journal = journal.New(journal.Config{Want: wantIncidents, Path: path, RewriteAfter: MaxResolved, After: l.after, Merge: l.merge, Log: log})

	return l
}

// snapshot returns a copy of the records that can be read without the lock.
func (l *Log) snapshot() history {
	l.mu.Lock()
	defer l.mu.Unlock()

	return maps.Clone(l.records)
}

// after implements journal.Config.After.
func (l *Log) after(seq uint64) (entries []journal.Entry) {
	l.mu.Lock()
	defer l.mu.Unlock()

	if seq >= l.seq {
		return nil
	}

	for _, e := range l.records.matching(func(e *entry) bool { return e.Seq > seq }) {
		entries = append(entries, e.Entry)
	}
	slices.SortFunc(entries, func(a, b journal.Entry) int { return cmp.Compare(a.Seq, b.Seq) })

	return entries
}

// merge implements journal.Config.Merge.
func (l *Log) merge(text []byte) error {
	var r record
	if err := json.Unmarshal(text, &r); err != nil {
		return fmt.Errorf("decode an incident record: %w", err)
	}
	if r.Alert.ID == "" || r.First.IsZero() || r.Last.Before(r.First) {
		return errors.New("an incident record has no alert ID or no valid time range")
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	l.add(r)

	return nil
}

// add merges a version of a record with the records of the same occurrence. The caller holds the lock.
func (l *Log) add(r record) {
	now, digest := time.Now(), digestOf(r.Alert.ID)
	before := l.records[digest]

	entries := coalesce(append(slices.Clone(before), &entry{record: r}))
	entries = entries[max(len(entries)-MaxOccurrences, 0):]

	// Only the entry that contains r is new.
	i := slices.IndexFunc(entries, func(e *entry) bool { return e.JSON == nil })
	if i < 0 {
		return
	}
	added := entries[i]

	// Other servers evict at other times, and would otherwise send evicted records back.
	standsAlone := len(entries) > len(before)
	if standsAlone && (now.Sub(r.Last) > Retention || r.Ended && !r.Last.After(l.floor[TeamOf(r.Alert, l.teamOfNode)])) {
		return
	}

	text, err := json.Marshal(added.record)
	if err != nil || len(text) > maxRecordBytes && !added.Ended {
		return
	}
	if slices.ContainsFunc(before, func(e *entry) bool { return bytes.Equal(e.JSON, text) }) {
		return
	}

	l.seq++
	added.Entry, added.recordID = journal.Entry{Seq: l.seq, JSON: text}, added.id()
	l.records[digest] = entries

	if l.seq-l.pruned >= PruneEvery {
		l.prune(now)
	}

	l.Journal.Changed()
}

// coalesce sorts the records of one alert, and replaces the ones that overlap with a new entry.
func coalesce(entries []*entry) (out []*entry) {
	slices.SortStableFunc(entries, func(a, b *entry) int { return a.First.Compare(b.First) })

	for _, e := range entries {
		if n := len(out); n > 0 && !e.First.After(out[n-1].reach()) {
			out[n-1] = &entry{record: merged(out[n-1].record, e.record)}
		} else {
			out = append(out, e)
		}
	}

	return out
}

// prune evicts expired records, and the oldest resolved ones of the teams that have the most. The caller holds the lock.
func (l *Log) prune(now time.Time) {
	teamOf := func(e *entry) string { return TeamOf(e.Alert, l.teamOfNode) }
	expired := func(e *entry) bool { return now.Sub(e.Last) > Retention }

	resolved := l.records.matching(func(e *entry) bool { return e.Ended && !expired(e) })
	slices.SortFunc(resolved, func(a, b *entry) int { return cmp.Or(b.Last.Compare(a.Last), cmp.Compare(a.recordID, b.recordID)) })
	_, evicted := fair.Keep(resolved, MaxResolved, teamOf)

	for _, e := range evicted {
		team := teamOf(e)
		l.floor[team] = later(l.floor[team], earlier(e.Last, now))
	}
	maps.DeleteFunc(l.floor, func(_ string, floor time.Time) bool { return now.Sub(floor) > Retention })

	for _, e := range append(evicted, l.records.matching(expired)...) {
		digest := digestOf(e.Alert.ID)

		l.records[digest] = slices.DeleteFunc(slices.Clone(l.records[digest]), func(other *entry) bool { return other == e })
		if len(l.records[digest]) == 0 {
			delete(l.records, digest)
		}
	}

	l.pruned = l.seq
}
