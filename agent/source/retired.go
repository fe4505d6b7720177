package source

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"sync"

	"github.com/meshd/meshd/agent/statedir"
)

// retiredFile is separate from keptFile, which older agents rewrite without the fields that they don't know.
const retiredFile = "retired-services.json"

// retiredSet records the replaceable services that an application has registered or deregistered, by Key. Their files
// are out of date. A record outlives its file, because configuration management can copy the file again.
type retiredSet struct {
	log *slog.Logger
	dir statedir.Dir

	mu      sync.Mutex
	keys    map[string]bool
	unsaved bool
}

func (r *retiredSet) load() {
	r.mu.Lock()
	defer r.mu.Unlock()

	data, err := r.dir.Read(retiredFile)
	if err == nil {
		err = json.Unmarshal(data, &r.keys)
	}

	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		r.log.Error("ignoring the saved list of replaced services; their files apply until they register again",
			slog.Any("error", err))
	}
}

func (r *retiredSet) has(key string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.keys[key]
}

func (r *retiredSet) add(key string) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.keys[key] {
		return
	}

	if r.keys == nil {
		r.keys = map[string]bool{}
	}

	r.keys[key], r.unsaved = true, true
	r.log.Info("an application has taken over an imported service from its file", slog.String("instance", key))
}

// save writes the set to disk if it has changed since the last successful write.
func (r *retiredSet) save() error {
	r.mu.Lock()
	defer r.mu.Unlock()

	if !r.unsaved {
		return nil
	}

	data, err := json.Marshal(r.keys)
	if err == nil {
		err = r.dir.Write(retiredFile, data)
	}

	if err != nil {
		return fmt.Errorf("save the list of replaced services: %w", err)
	}

	r.unsaved = false

	return nil
}

// Retire permanently removes a replaceable service, except for its upstreams. Snapshot reflects that shortly afterward,
// even if Retire returns an error because the change isn't on disk yet.
func (s *Set) Retire(key string) error {
	defer s.Refresh()

	s.retired.add(key)

	return s.retired.save()
}
