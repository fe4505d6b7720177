package consulapi

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"

	"github.com/meshd/meshd/internal/platform/consul"
)

const namesFile = "consul-names.json"

// savedNames holds the results of all of a Directory's lookups. Older agents saved it instead of the mirror.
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

	token, tokenErr := consul.ReadToken(tokenFile)
	secret, _ := splitToken(token)

	// The saved mirror must stay up to date even if this process gets no lookups.
	if allMirrors(s)[sha256.Sum256([]byte(secret))] != nil {
		d.want.Do(func() { close(d.wanted) })
	}

	var saved savedNames

	data, err := s.host.Dir.Read(namesFile)
	if errors.Is(err, fs.ErrNotExist) {
		return d
	}

	d.hasNamesFile = true
	d.want.Do(func() { close(d.wanted) })

	if err == nil {
		err = json.Unmarshal(data, &saved)
	}

	if err != nil {
		s.host.Log.Error("ignoring the saved records of Consul's DNS names", slog.Any("error", err))
		return d
	}

	if tokenErr == nil && sha256.Sum256([]byte(token)) == saved.TokenHash {
		d.saved.Store(&saved)
	}

	return d
}

// discardSaved deletes the saved names, because the mirror has replaced them or their token no longer works.
func (d *Directory) discardSaved() {
	if !d.hasNamesFile {
		return
	}

	d.hasNamesFile = false

	if err := d.server.host.Dir.Remove(namesFile); err != nil {
		d.server.host.Log.Error("cannot delete the saved records of Consul's DNS names", slog.Any("error", err))
	}
}
