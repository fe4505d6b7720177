package consulapi

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"reflect"
	"sync"
	"time"

	"github.com/meshd/meshd/server/client"
)

// rightsFile has the permissions of the tokens in use, by the hash of their secret.
const rightsFile = "consul-api-tokens.json"

// savedRights keeps the cached permissions of tokens on disk. Without them, an agent that restarts while the servers are down would
// reject check updates, and Nomad would fail running allocations the next time it restarts. It is safe for concurrent use.
type savedRights struct {
	host *Host

	mu     sync.Mutex
	tokens map[string]client.Whoami
	loaded time.Time
}

// load restores the previous process's permissions. Call it first.
func (s *savedRights) load() {
	data, err := s.host.Dir.Read(rightsFile)
	if err == nil {
		err = json.Unmarshal(data, &s.tokens)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.tokens = nil
		s.host.Log.Error("ignoring the saved permissions of Consul API tokens", slog.Any("error", err))
	}
	s.loaded = time.Now()
}

// get returns a token's saved permissions, which count as outdated, or nil.
func (s *savedRights) get(key [32]byte) *rights {
	s.mu.Lock()
	defer s.mu.Unlock()
	if who := s.tokens[hex.EncodeToString(key[:])]; who.Token != nil {
		return &rights{Whoami: who}
	}
	return nil
}

// put records a token's current permissions. who.Token is nil if the token is no longer valid.
func (s *savedRights) put(key [32]byte, who client.Whoami) {
	s.mu.Lock()
	defer s.mu.Unlock()
	name := hex.EncodeToString(key[:])
	switch old, known := s.tokens[name]; {
	case who.Token == nil && !known:
		return
	case who.Token == nil:
		delete(s.tokens, name)
	case old.Token != nil && reflect.DeepEqual(old.Rules, who.Rules) && reflect.DeepEqual(old.Token.Expires, who.Token.Expires):
		return
	case s.tokens == nil:
		s.tokens = map[string]client.Whoami{name: who}
	default:
		s.tokens[name] = who
	}
	s.write()
}

// retain forgets all tokens except those in use, once the previous process's clients have had the idle time to return.
func (s *savedRights) retain(inUse map[[32]byte]*caller, idle time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if time.Since(s.loaded) < idle {
		return
	}
	before := len(s.tokens)
	maps.DeleteFunc(s.tokens, func(name string, _ client.Whoami) bool {
		key, _ := hex.DecodeString(name)
		return len(key) != 32 || inUse[[32]byte(key)] == nil
	})
	if len(s.tokens) < before {
		s.write()
	}
}

// write requires s.mu.
func (s *savedRights) write() {
	data, err := json.Marshal(s.tokens)
	if err == nil {
		err = s.host.Dir.Write(rightsFile, data)
	}
	if err != nil {
		s.host.Log.Error("cannot save the permissions of Consul API tokens to disk", slog.Any("error", err))
	}
}
