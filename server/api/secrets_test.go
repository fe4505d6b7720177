package api_test

import (
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func TestRevokedSecretsAreBounded(t *testing.T) {
	t.Parallel()
	w, start := newWorld(t), time.Now()
	const generated = 77
	if _, err := w.state.UpdateAtAnySize(t.Context(), func(tx *state.Tx) error {
		for i := range api.MaxRevokedSecrets + 2 {
			gone := state.RevokedSecret{Time: start.Add(time.Duration(i)), Generated: i == generated}
			if err := state.RevokedSecrets.Put(tx, strconv.Itoa(i), gone); err != nil {
				return err
			}
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	w.do(t, http.MethodPost, "/v1/tokens", `{"policies":["admin"]}`, http.StatusOK, &client.NewToken{})
	s := w.state.Snapshot()
	if n := state.RevokedSecrets.Len(s); n != api.MaxRevokedSecrets || s.Has(state.RevokedSecrets.Path("0")) || s.Has(state.RevokedSecrets.Path(strconv.Itoa(generated))) {
		t.Errorf("%d tombstones are left; want the generated one and the oldest one dropped", n)
	}
}

// An older server doesn't know tombstones, and may store a revoked secret again.
func TestTombstoneOutranksAToken(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	secret := w.grant(t, "revived", acl.PolicyAdmin)
	w.update(t, func(tx *state.Tx) error {
		return state.RevokedSecrets.Put(tx, acl.Hash([]byte(secret)), state.RevokedSecret{})
	})
	if status, body := call(t, http.MethodGet, w.url+"/v1/whoami", secret, ""); status != http.StatusUnauthorized {
		t.Errorf("%d %s", status, body)
	}
}

// No leader prunes in this world, as when a node is recreated right after its deletion.
func TestRecreatedNodeInheritsNoHost(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.do(t, http.MethodPut, "/v1/nodes/vm-x", `{"name":"vm-x"}`, http.StatusOK, &client.Result{})
	w.update(t, func(tx *state.Tx) error {
		return state.NodeIdentities.Put(tx, "vm-x", state.NodeIdentity{Keys: []string{"old"}})
	})
	w.do(t, http.MethodDelete, "/v1/nodes/vm-x", "", http.StatusOK, &client.Result{})
	w.do(t, http.MethodPut, "/v1/nodes/vm-x", `{"name":"vm-x"}`, http.StatusOK, &client.Result{})
	if identity, ok := state.NodeIdentities.Get(w.state.Snapshot(), "vm-x"); ok {
		t.Errorf("the new node accepts %q", identity.Value.Keys)
	}
}
