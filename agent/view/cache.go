package view

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
)

// cacheFile is the name of the cached view in the state directory.
const cacheFile = "view.json"

// cacheFormat is incremented when an older version could misread the file.
const cacheFormat = 1

type cache struct {
	Format   int              `json:"format"`
	Position catalog.Position `json:"position"`
	Alive    time.Time        `json:"alive"`
	Topics   []cachedTopic    `json:"topics"`
}

type cachedTopic struct {
	Topic
	Position catalog.Position `json:"position"`
	Items    []cachedItem     `json:"items"`
}

// cachedItem stores the JSON as raw bytes, so that it round-trips exactly.
type cachedItem struct {
	Key  string `json:"key"`
	JSON []byte `json:"json"`
}

// Load reads the cache written by an earlier process. Call it before Run. A corrupt or incompatible cache is logged and
// ignored, because the servers can resend everything. An error means that the state directory is unusable.
func (v *View) Load() error {
	if v.cfg.Dir == (statedir.Dir{}) {
		return nil
	}
	data, err := v.cfg.Dir.Read(cacheFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil && !errors.Is(err, statedir.ErrCorrupt) {
		return fmt.Errorf("load the cached mesh state: %w", err)
	}
	var c cache
	if err == nil {
		err = json.Unmarshal(data, &c)
	}
	if err == nil && c.Format != cacheFormat {
		err = fmt.Errorf("unsupported format %d, expected %d", c.Format, cacheFormat)
	}
	if err != nil {
		v.cfg.Log.Error("ignoring the cached mesh state; this host has no policy and denies inbound traffic until it reaches a server",
			slog.String("file", v.cfg.Dir.Path(cacheFile)), slog.Any("error", err))
		return nil
	}
	entries, err := readJournal(v.cfg.Dir, data)
	if err != nil {
		v.cfg.Log.Error("cannot read the latest endpoint changes; endpoints may be out of date until this host reaches a server", slog.Any("error", err))
	}

	s := &Snapshot{topics: make(map[Topic]content, len(c.Topics)), directory: v.loadDirectory()}
	v.savedDirectory = s.directory

	c.applyTo(s)
	for _, entry := range entries {
		entry.applyTo(s)
		c.Alive = entry.Alive
	}

	v.mu.Lock()
	defer v.mu.Unlock()
	v.snapshot, v.alive, v.savedAlive = s, c.Alive, c.Alive
	v.unsaved = len(entries) > 0
	v.signals.announceAll()
	v.changed.Announce()
	return nil
}

// applyTo adds the content of the cache, or of a journal entry, to a snapshot that is being loaded.
func (c cache) applyTo(s *Snapshot) {
	s.position = c.Position

	for _, topic := range c.Topics {
		items := s.topics[topic.Topic].items
		if items == nil {
			items = make(map[string][]byte, len(topic.Items))
		}

		for _, item := range topic.Items {
			if len(item.JSON) == 0 {
				delete(items, item.Key)
			} else {
				items[item.Key] = item.JSON
			}
		}

		s.topics[topic.Topic] = content{position: topic.Position, items: items}
	}
}

// checkpoint writes the whole snapshot to cacheFile, and starts a new journal.
func (v *View) checkpoint(s *Snapshot, alive time.Time) error {
	v.journal = journal{}

	c := cache{Format: cacheFormat, Position: s.position, Alive: alive}
	for t, held := range s.topics {
		if t == Addresses() {
			continue
		}
		topic := cachedTopic{Topic: t, Position: held.position, Items: make([]cachedItem, 0, len(held.items))}
		for key, data := range held.items {
			topic.Items = append(topic.Items, cachedItem{Key: key, JSON: data})
		}
		c.Topics = append(c.Topics, topic)
	}

	data, err := json.Marshal(c)
	if err != nil {
		return err
	}

	if err := v.cfg.Dir.Write(cacheFile, data); err != nil {
		return err
	}

	_ = os.Remove(v.cfg.Dir.Path(journalFile)) // a leftover journal doesn't match the new file, so it is ignored
	v.journal = newJournal(s, data)

	return nil
}

// persist appends the snapshot's changes to the journal if it can, and writes a checkpoint otherwise.
func (v *View) persist(s *Snapshot, alive time.Time, stopping bool) error {
	entry, ok := v.journal.entryFor(s, alive)
	if ok && !stopping && v.journal.add(v.cfg.Dir, s, entry) == nil {
		return nil
	}

	return v.checkpoint(s, alive)
}

// save writes the view if it has unsaved content, or if the saved Alive time is too far behind. When the agent is stopping, it leaves
// everything in cacheFile. It reports whether the cache is up to date.
func (v *View) save(stopping bool) bool {
	if v.cfg.Dir == (statedir.Dir{}) {
		return true
	}

	v.saving.Lock()
	defer v.saving.Unlock()

	v.mu.Lock()
	s, alive := v.snapshot, v.alive
	lag := alive.Sub(v.savedAlive)
	due := v.unsaved || lag > saveAge || v.journal.needsCheckpoint()
	v.unsaved = false
	v.mu.Unlock()
	flush := stopping && (lag > 0 || v.journal.size > 0)
	if !due && !flush {
		return true
	}
	err := errors.Join(v.persist(s, alive, stopping), v.saveDirectory(s.directory))
	v.mu.Lock()
	defer v.mu.Unlock()
	if err != nil {
		if v.saveError == "" {
			v.cfg.Log.Error("cannot save the mesh state to disk; a restart while the servers are unreachable would lose the latest policy", slog.Any("error", err))
		}
		v.unsaved, v.saveError = true, err.Error()
		return false
	}
	v.savedAlive, v.saveError = alive, ""
	return true
}
