package leaf

import (
	"log/slog"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// inSync reports whether a server knows this host's current services, and could therefore issue their leaves again.
func (m *Manager) inSync() bool {
	client, _ := m.cfg.Client()
	return client != nil && (m.cfg.Registering == nil || !m.cfg.Registering())
}

// reinstate returns the entry for a newly wanted identity, with its retired leaf if that is still valid. m.mu is held.
func (m *Manager) reinstate(id spiffe.ID) *entry {
	if !m.retired[id] {
		return &entry{}
	}

	delete(m.retired, id)

	saved := m.Saved(id)
	if saved == nil || !time.Now().Before(saved.NotAfter()) {
		return &entry{}
	}

	return m.newEntry(saved)
}

// deleteRetired deletes the retired leaves from disk. m.mu is held.
func (m *Manager) deleteRetired() {
	for id := range m.retired {
		if err := m.cfg.Dir.Remove(fileOf(id)); err != nil {
			m.cfg.Log.Error("cannot delete the certificate of a removed service", slog.Any("error", err))
		}
	}

	clear(m.retired)
}
