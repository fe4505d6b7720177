package consulapi

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"slices"
	"sync"
)

const (
	// knownHashesFile lists the hashes in consulTokens.
	knownHashesFile = "consul-api-kv-tokens.json"
	// maxConsulTokens limits that list. The oldest token is dropped, and verified again at its next use.
	maxConsulTokens = 1024
)

// consulTokens remembers the secrets that aren't meshd's and that Consul has accepted, so that their keys and locks don't depend on
// meshd's servers. An entry never expires, because Consul already knows that secret. It is safe for concurrent use.
type consulTokens struct {
	host *Host
	once sync.Once

	mu     sync.Mutex
	hashes []string // oldest first
}

func hashOf(token string) string {
	sum := sha256.Sum256([]byte(token))

	return hex.EncodeToString(sum[:])
}

func (t *consulTokens) load() {
	data, err := t.host.Dir.Read(knownHashesFile)
	if err == nil {
		err = json.Unmarshal(data, &t.hashes)
	}

	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		t.hashes = nil
		t.host.Log.Error("ignoring the saved hashes of Consul tokens", slog.Any("error", err))
	}
}

func (t *consulTokens) has(token string) bool {
	t.once.Do(t.load)
	t.mu.Lock()
	defer t.mu.Unlock()

	return slices.Contains(t.hashes, hashOf(token))
}

func (t *consulTokens) add(token string) {
	t.once.Do(t.load)
	t.mu.Lock()
	defer t.mu.Unlock()

	hash := hashOf(token)
	if slices.Contains(t.hashes, hash) {
		return
	}

	t.hashes = append(t.hashes, hash)
	t.hashes = t.hashes[max(0, len(t.hashes)-maxConsulTokens):]

	data, _ := json.Marshal(t.hashes) // strings always encode
	if err := t.host.Dir.Write(knownHashesFile, data); err != nil {
		t.host.Log.Error("cannot save the hashes of Consul tokens to disk", slog.Any("error", err))
	}
}
