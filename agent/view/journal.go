package view

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"time"

	"github.com/meshd/meshd/agent/statedir"
)

const (
	// journalFile holds the changes since cacheFile was written. Each entry is a cache value with only the changed items. An item
	// without JSON was deleted.
	journalFile = "view.journal"
	// checkpointDelay is how long a change may be only in the journal.
	checkpointDelay = 5 * time.Minute
)

// journal stores the view in cacheFile and journalFile.
type journal struct {
	*statedir.Journal

	// saved is the content of both files together. It is nil if cacheFile must be rewritten.
	saved       *Snapshot
	firstChange time.Time
}

// needsCheckpoint reports whether the journal is too large or too old.
func (j *journal) needsCheckpoint() bool {
	return j.Full() || !j.firstChange.IsZero() && time.Since(j.firstChange) >= checkpointDelay
}

// add durably appends the entry that leads to s. It returns false if cacheFile must be rewritten instead.
func (j *journal) add(s *Snapshot, alive time.Time) bool {
	if j.saved == nil || j.needsCheckpoint() || s.position.Generation != j.saved.position.Generation {
		return false
	}

	entry := cache{Format: cacheFormat, Position: s.position, Alive: alive}

	if before := j.saved.directory; s.directory != before {
		if s.directory == nil || before == nil {
			return false
		}

		entry.Addresses = s.directory.changesSince(before)
	}

	for topic := range s.TouchedTopics(j.saved) {
		if topic == Addresses() {
			continue
		}

		held := s.topics.get(topic)
		changed := cachedTopic{Topic: topic, Position: s.positionOf(held), Removed: !s.Has(topic)}

		for key := range s.ChangedKeys(j.saved, topic) {
			changed.Items = append(changed.Items, cachedItem{Key: key, JSON: held.items[key]})
		}

		entry.Topics = append(entry.Topics, changed)
	}

	data, err := json.Marshal(entry)
	if err != nil || !j.Append(data) {
		return false
	}

	j.saved = s
	if len(entry.Topics)+len(entry.Addresses) > 0 && j.firstChange.IsZero() {
		j.firstChange = time.Now()
	}

	return true
}

// read returns the content of cacheFile, followed by the journal's entries. A damaged entry is an error, because it may hide a deny.
func (j *journal) read(log *slog.Logger) ([]cache, error) {
	data, entries, err := j.Read(log)
	if err != nil {
		return nil, err
	}

	all := make([]cache, 1+len(entries))

	for i, entry := range append([][]byte{data}, entries...) {
		if err := json.Unmarshal(entry, &all[i]); err != nil {
			return nil, fmt.Errorf("%w: %w", errUnusableCache, err)
		}

		if all[i].Format != cacheFormat {
			return nil, fmt.Errorf("%w: unsupported format %d, expected %d", errUnusableCache, all[i].Format, cacheFormat)
		}
	}

	return all, nil
}
