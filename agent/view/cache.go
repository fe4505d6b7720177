package view

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
)

// cacheFile is the name of the cached view in the state directory.
const cacheFile = "view.json"

// cacheFormat is incremented when an older version could misread the file.
const cacheFormat = 1

var errUnusableCache = errors.New("cannot parse the file")

type cache struct {
	Format   int              `json:"format"`
	Position catalog.Position `json:"position"`
	Alive    time.Time        `json:"alive"`
	Topics   []cachedTopic    `json:"topics"`
	// Addresses is set only in a journal entry, and has the changes to directoryFile.
	Addresses []cachedItem `json:"addresses,omitempty"`
}

type cachedTopic struct {
	Topic
	Position catalog.Position `json:"position"`
	Items    []cachedItem     `json:"items"`
	// Removed is set in a journal entry that drops the topic. The entry also deletes each item, so 0.7.0 loads an empty topic.
	Removed bool `json:"removed,omitzero"`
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
	all, err := v.journal.read(v.cfg.Log)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil && !errors.Is(err, statedir.ErrCorrupt) && !errors.Is(err, errUnusableCache) {
		return fmt.Errorf("load the cached mesh state: %w", err)
	}
	if err != nil {
		v.cfg.Log.Error("ignoring the cached mesh state; this host has no policy and denies inbound traffic until it reaches a server",
			slog.String("file", v.cfg.Dir.Path(cacheFile)), slog.Any("error", err))
		return nil
	}

	var addresses []cachedItem

	s := &Snapshot{}
	for _, entry := range all {
		entry.applyTo(s)
		addresses = append(addresses, entry.Addresses...)
	}

	v.savedDirectory = v.loadDirectory()
	s.directory = v.savedDirectory.with(addresses)

	alive := all[len(all)-1].Alive

	v.mu.Lock()
	defer v.mu.Unlock()
	v.snapshot, v.alive, v.savedAlive = s, alive, alive
	v.unsaved = len(all) > 1
	v.signals.announceAll()
	v.changed.Announce()
	return nil
}

// applyTo adds the content of the cache, or of a journal entry, to a snapshot that is being loaded.
func (c cache) applyTo(s *Snapshot) {
	s.position = c.Position

	for _, topic := range c.Topics {
		if topic.Removed {
			s.topics.delete(topic.Topic)
			continue
		}

		items := s.topics.get(topic.Topic).items
		if items == nil {
			items = make(map[string][]byte, len(topic.Items))
		}

		applyItems(items, topic.Items)
		s.topics.set(topic.Topic, content{position: topic.Position, items: items})
	}
}

func applyItems(items map[string][]byte, changed []cachedItem) {
	for _, item := range changed {
		if len(item.JSON) == 0 {
			delete(items, item.Key)
		} else {
			items[item.Key] = item.JSON
		}
	}
}

// checkpoint writes the whole snapshot to cacheFile and directoryFile, and starts a new journal.
func (v *View) checkpoint(s *Snapshot, alive time.Time) error {
	v.journal.saved, v.journal.firstChange = nil, time.Time{}

	c := cache{Format: cacheFormat, Position: s.position, Alive: alive}
	for t, held := range s.topics.all() {
		if t == Addresses() {
			continue
		}
		topic := cachedTopic{Topic: t, Position: s.positionOf(held), Items: make([]cachedItem, 0, len(held.items))}
		for key, data := range held.items {
			topic.Items = append(topic.Items, cachedItem{Key: key, JSON: data})
		}
		c.Topics = append(c.Topics, topic)
	}

	data, err := json.Marshal(c)
	if err != nil {
		return err
	}

	// The addresses come first, because the rewrite discards their changes. A failure must not keep a deny off the disk, though.
	if err := errors.Join(v.saveDirectory(s.directory), v.journal.Rewrite(data)); err != nil {
		return err
	}

	v.journal.saved = s

	return nil
}

// persist appends the snapshot's changes to the journal if it can, and writes a checkpoint otherwise.
func (v *View) persist(s *Snapshot, alive time.Time, stopping bool) error {
	if !stopping && v.journal.add(s, alive) {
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
	flush := stopping && (lag > 0 || !v.journal.Empty())
	if !due && !flush {
		return true
	}
	err := v.persist(s, alive, stopping)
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
