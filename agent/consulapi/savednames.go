package consulapi

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"slices"

	"github.com/meshd/meshd/internal/platform/consul"
)

const namesFile = "consul-names.json"

// savedNames holds the results of all of a Directory's lookups, for an agent that starts while the servers are down.
type savedNames struct {
	// TokenHash identifies the token that could see them.
	TokenHash [sha256.Size]byte          `json:"token_hash"`
	Nodes     map[string]string          `json:"nodes"`
	Direct    map[string][]consul.Target `json:"direct"`
	Captured  map[string][]consul.Target `json:"captured"`
}

// LoadDirectory is like NewDirectory, but the directory also survives a restart. An agent can have only one.
func LoadDirectory(s *Server, tokenFile string) *Directory {
	d := NewDirectory(s, tokenFile)
	d.persistent = true

	var saved savedNames

	data, err := s.host.Dir.Read(namesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return d
	}

	// The file must stay up to date even if this process gets no lookups.
	d.want.Do(func() { close(d.wanted) })

	if err == nil {
		err = json.Unmarshal(data, &saved)
	}

	if err != nil {
		s.host.Log.Error("ignoring the saved records of Consul's DNS names", slog.Any("error", err))
		return d
	}

	token, err := consul.ReadToken(tokenFile)
	if err == nil && sha256.Sum256([]byte(token)) == saved.TokenHash {
		d.saved.Store(&saved)
	}

	return d
}

// save writes the mirror's names to disk, unless they are unchanged.
func (d *Directory) save(m *mirror, token string) {
	if !d.persistent || !m.loaded() {
		return
	}

	m.mu.RLock()
	index := m.index
	m.mu.RUnlock()

	if index == d.savedIndex {
		return
	}

	d.savedIndex = index

	data, err := json.Marshal(namesIn(m, token))
	if err == nil {
		err = d.server.host.Dir.Write(namesFile, data)
	}

	if err != nil {
		d.server.host.Log.Error("cannot save the records of Consul's DNS names to disk", slog.Any("error", err))
	}
}

func namesIn(m *mirror, token string) savedNames {
	names := savedNames{
		TokenHash: sha256.Sum256([]byte(token)),
		Nodes:     map[string]string{},
		Direct:    map[string][]consul.Target{},
		Captured:  map[string][]consul.Target{},
	}

	m.mu.RLock()
	services := slices.Collect(maps.Keys(m.services))

	for name, n := range m.nodes {
		names.Nodes[name] = n.address
	}
	m.mu.RUnlock()

	for _, name := range services {
		names.Direct[name.String()] = m.targets(name, false)
		names.Captured[name.String()] = m.targets(name, true)
	}

	return names
}

// discardSaved deletes the saved names, because their token no longer works.
func (d *Directory) discardSaved() {
	if !d.persistent {
		return
	}

	d.savedIndex = 0

	if err := d.server.host.Dir.Remove(namesFile); err != nil {
		d.server.host.Log.Error("cannot delete the saved records of Consul's DNS names", slog.Any("error", err))
	}
}
