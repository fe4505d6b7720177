package floating

import (
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
)

// Store keeps records for the next process, which would otherwise take a vacant address for a NAT address, and call a former holder.
type Store interface {
	// Load returns what Save wrote last. Its error wraps fs.ErrNotExist if there is nothing.
	Load() ([]Record, error)
	Save([]Record) error
}

// Record is an adopted address that an instance has claimed.
type Record struct {
	Service spiffe.ID  `json:"service"`
	Address netip.Addr `json:"address"`
	// Declared is set if the adoption listed the address as floating, so that the next process notices if it no longer does.
	Declared bool `json:"declared,omitzero"`
}

// restore adds the claims that another process has saved since the last call. t.mu must be held.
func (t *Tracker) restore() {
	if t.cfg.Store == nil {
		return
	}

	records, err := t.cfg.Store.Load()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		t.cfg.Log.Error("ignoring the saved list of floating addresses", slog.Any("error", err))
	}

	for _, r := range records {
		if t.saved[r] {
			continue
		}

		t.saved[r] = true

		adopted := serviceAddress{r.Service, r.Address}
		if t.evidence[adopted] == nil {
			t.evidence[adopted] = &evidence{declared: r.Declared}
		}

		t.evidence[adopted].claimed = true
	}
}

// records returns the set of records to save. t.mu must be held.
func (t *Tracker) records() map[Record]bool {
	records := map[Record]bool{}

	for adopted, e := range t.evidence {
		if e.claimed {
			records[Record{Service: adopted.service, Address: adopted.ip, Declared: e.declared}] = true
		}
	}

	return records
}

// saveSoon writes the records in the background if they have changed, so that no call waits for the disk. t.mu must be held.
func (t *Tracker) saveSoon() {
	if t.cfg.Store == nil || t.saving || t.closed {
		return
	}

	if !maps.Equal(t.records(), t.saved) {
		t.saving = true
		t.tasks.Go(t.save)
	}
}

// save writes the records until the store is up to date. After a failure, the next saveSoon tries again.
func (t *Tracker) save() {
	t.mu.Lock()
	defer t.mu.Unlock()

	for records := t.records(); !maps.Equal(records, t.saved); records = t.records() {
		t.mu.Unlock()
		err := t.cfg.Store.Save(slices.Collect(maps.Keys(records)))
		t.mu.Lock()

		if err != nil {
			t.cfg.Log.Error("cannot save the list of floating addresses", slog.Any("error", err))
			break
		}

		t.saved = records
	}

	t.saving = false
}
