package consulapi

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"sync"

	"github.com/meshd/meshd/agent/statedir"
)

const (
	// registrationsFile persists registrations across reboots, as Consul does.
	registrationsFile = "consul-api.json"
	// registrationsJournal has the changes since. Each entry is like the file, with null for a removed registration.
	registrationsJournal = "consul-api.journal"
)

// savedRegistrations keeps the registrations on disk. It is safe for concurrent use.
type savedRegistrations struct {
	mu      sync.Mutex
	journal *statedir.Journal
	saved   registrations
	// inJournal is set if registrationsFile lacks some of the saved changes.
	inJournal bool
}

func newSavedRegistrations(dir statedir.Dir) *savedRegistrations {
	return &savedRegistrations{journal: dir.Journal(registrationsFile, registrationsJournal)}
}

// load returns the previous process's registrations. Each entry has whole registrations, so a damaged one doesn't affect the others.
func (s *savedRegistrations) load(log *slog.Logger) (registrations, error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	data, entries, err := s.journal.Read(log)

	damaged := errors.Is(err, statedir.ErrDamagedJournal)
	if damaged {
		log.Error("some recent changes to the Consul API registrations are lost; applications must repeat them", slog.Any("error", err))
	} else if err != nil {
		return nil, err
	}

	all := registrations{}

	for _, encoded := range append([][]byte{data}, entries...) {
		var changed map[string]registration
		if err := json.Unmarshal(encoded, &changed); err != nil {
			return nil, fmt.Errorf("decode %s: %w", registrationsFile, err)
		}

		for key, r := range changed {
			all.put(key, r)
		}
	}

	s.saved, s.inJournal = all, damaged || len(entries) > 0

	return all, nil
}

// save writes what differs from the previous call. It keeps the map.
func (s *savedRegistrations) save(all registrations) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	changed := registrations{}

	for key := range s.saved {
		if all[key] == nil {
			changed[key] = nil
		}
	}

	for key, r := range all {
		if s.saved[key] != r {
			changed[key] = r
		}
	}

	entry, err := json.Marshal(changed)
	if err != nil {
		return err
	}

	if !s.journal.Append(entry) {
		return s.rewrite(all)
	}

	s.saved, s.inJournal = all, true

	return nil
}

// compact moves the journal into registrationsFile, which is all that release 0.7.0 reads after a downgrade.
func (s *savedRegistrations) compact() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !s.inJournal {
		return nil
	}

	return s.rewrite(s.saved)
}

func compactRegistrations(ctx context.Context, s *Server) {
	if err := s.disk.compact(); err != nil {
		s.host.Log.ErrorContext(ctx, "cannot compact the saved Consul API registrations", slog.Any("error", err))
	}
}

func (s *savedRegistrations) rewrite(all registrations) error {
	data, err := json.Marshal(all)
	if err != nil {
		return err
	}

	if err := s.journal.Rewrite(data); err != nil {
		return err
	}

	s.saved, s.inJournal = all, false

	return nil
}
