package view

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/statedir"
)

const (
	// journalFile holds the endpoint changes since cacheFile was written. Each line is a checksum, a space, and a cache value
	// with only the changed items. An item without JSON was deleted.
	journalFile = "view.journal"
	// checkpointDelay is how long a change may be only in the journal.
	checkpointDelay = 5 * time.Minute
	// minJournalLimit is the size to which the journal may grow even if cacheFile is smaller.
	minJournalLimit = 64 << 10
)

// journal appends to journalFile. The zero value accepts no entries.
type journal struct {
	// saved is the content of cacheFile and the journal together.
	saved *Snapshot
	// checksum is the last line's, or cacheFile's. Each covers the one before it, so entries never apply to another cacheFile.
	checksum    []byte
	size, limit int
	firstChange time.Time
}

// newJournal returns an empty journal for a snapshot that cacheFile holds as base.
func newJournal(saved *Snapshot, base []byte) journal {
	return journal{saved: saved, checksum: chainChecksum(nil, base), limit: max(len(base), minJournalLimit)}
}

func chainChecksum(previous, data []byte) []byte {
	hash := sha256.New()
	hash.Write(previous)
	hash.Write(data)

	return hex.AppendEncode(nil, hash.Sum(nil))
}

// needsCheckpoint reports whether the journal is too large or too old.
func (j *journal) needsCheckpoint() bool {
	return j.size > j.limit || !j.firstChange.IsZero() && time.Since(j.firstChange) >= checkpointDelay
}

// entryFor returns the entry that leads to s. It returns false if cacheFile must be rewritten instead.
func (j *journal) entryFor(s *Snapshot, alive time.Time) (cache, bool) {
	if j.saved == nil || j.needsCheckpoint() || s.position.Generation != j.saved.position.Generation {
		return cache{}, false
	}

	entry := cache{Format: cacheFormat, Position: s.position, Alive: alive}

	for topic := range s.TouchedTopics(j.saved) {
		if topic == Addresses() {
			continue
		}

		if s.Has(topic) != j.saved.Has(topic) {
			return cache{}, false
		}

		held := s.topics[topic]
		changed := cachedTopic{Topic: topic, Position: held.position}

		for key := range s.ChangedKeys(j.saved, topic) {
			prefix, rest := SplitKey(key)
			affectsRoles := held.items[prefix+"roles"] != nil && rest != "callers"

			if affectsRoles || !isEndpointItem(topic, key) {
				return cache{}, false
			}

			changed.Items = append(changed.Items, cachedItem{Key: key, JSON: held.items[key]})
		}

		entry.Topics = append(entry.Topics, changed)
	}

	return entry, true
}

// add durably appends the entry that leads to s. After an error, cacheFile must be rewritten.
func (j *journal) add(dir statedir.Dir, s *Snapshot, entry cache) error {
	data, err := json.Marshal(entry)
	if err != nil {
		return err
	}

	flags := os.O_WRONLY | os.O_APPEND
	if j.size == 0 {
		flags = os.O_WRONLY | os.O_CREATE | os.O_EXCL
	}

	file, err := os.OpenFile(dir.Path(journalFile), flags, 0o600)
	if err != nil {
		return err
	}

	j.checksum = chainChecksum(j.checksum, data)
	written, err := file.Write(slices.Concat(j.checksum, []byte(" "), data, []byte("\n")))

	err = errors.Join(err, file.Sync(), file.Close())
	if err == nil && j.size == 0 {
		err = statedir.Sync(dir.Path(""))
	}

	j.saved = s
	j.size += written

	hasItems := slices.ContainsFunc(entry.Topics, func(t cachedTopic) bool { return len(t.Items) > 0 })
	if hasItems && j.firstChange.IsZero() {
		j.firstChange = time.Now()
	}

	return err
}

// readJournal returns the entries that follow base, up to the first one that is incomplete or corrupt.
func readJournal(dir statedir.Dir, base []byte) ([]cache, error) {
	lines, err := os.ReadFile(dir.Path(journalFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}

	var entries []cache

	checksum := chainChecksum(nil, base)

	for line := range bytes.Lines(lines) {
		stored, data, _ := bytes.Cut(bytes.TrimSpace(line), []byte(" "))
		checksum = chainChecksum(checksum, data)

		var entry cache
		if !bytes.Equal(stored, checksum) || json.Unmarshal(data, &entry) != nil {
			break
		}

		entries = append(entries, entry)
	}

	return entries, err
}
