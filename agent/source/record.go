package source

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"sync"

	"github.com/meshd/meshd/agent/statedir"
)

// A record is a value that survives reboots in a file of its own.
type record[T any] struct {
	dir  statedir.Dir
	file string

	mu      sync.Mutex
	value   T
	unsaved bool
}

// load restores the value. If the file is missing or unreadable, the value stays as it is.
func (r *record[T]) load() error {
	data, err := r.dir.Read(r.file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	var value T
	if err == nil {
		err = json.Unmarshal(data, &value)
	}

	if err != nil {
		return fmt.Errorf("load %s: %w", r.file, err)
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.value = value

	return nil
}

// view calls read with the value, which read must not keep or modify.
func (r *record[T]) view(read func(T)) {
	r.mu.Lock()
	defer r.mu.Unlock()

	read(r.value)
}

// update calls change, which reports whether it modified the value.
func (r *record[T]) update(change func(*T) bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.unsaved = change(&r.value) || r.unsaved
}

// save writes the value to disk if it has changed since the last successful write.
func (r *record[T]) save() error {
	r.mu.Lock()
	defer r.mu.Unlock()

	if !r.unsaved {
		return nil
	}

	data, err := json.Marshal(r.value)
	if err == nil {
		err = r.dir.Write(r.file, data)
	}

	if err != nil {
		return fmt.Errorf("save %s: %w", r.file, err)
	}

	r.unsaved = false

	return nil
}
