package feed

import (
	"encoding/json"
	"os"
	"testing"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestEncodedKeysGiveTheSameFile(t *testing.T) {
	cache := NewDiskCache(t.TempDir())
	keys := []Key{}

	var encoded [][]byte

	for _, name := range []string{"api", "db", "web", "worker"} {
		check.NoError(t, cache.SaveKeys(keys))
		want := string(check.Must(os.ReadFile(cache.path(keysFile))))

		check.NoError(t, os.Remove(cache.path(keysFile)))
		check.NoError(t, cache.saveEncodedKeys(encoded))

		if got := string(check.Must(os.ReadFile(cache.path(keysFile)))); got != want {
			t.Errorf("%d keys: got %q, want %q", len(keys), got, want)
		}

		key := Key{ID: spiffe.Service("t.mesh", "default", name), Chain: [][]byte{[]byte(name)}, Key: []byte(name)}
		keys, encoded = append(keys, key), append(encoded, check.Must(json.Marshal(key)))
	}
}
