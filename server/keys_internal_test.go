package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/jwtsvid"
	"github.com/meshd/meshd/server/keyring"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// storeSecrets stores one secret of each kind, and returns how many there are.
func storeSecrets(t *testing.T, st *state.State, key ca.Wrapper) int {
	t.Helper()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	wrap := func(purpose string) []byte {
		wrapped, err := key.Wrap(purpose, ca.NewSecret(make([]byte, 32)))
		check(err)
		return wrapped
	}
	factory, one := provider.Factory{TrustDomain: "mesh.test", Key: key}, state.Singleton{}
	made, err := factory.Create(t.Context(), "", time.Now())
	check(err)
	builtin, err := pki.Encode(made)
	check(err)
	made.External = wrap("CA vault of mesh.test")
	external, err := pki.Encode(made)
	check(err)
	request, err := factory.Request()
	check(err)
	raw, err := json.Marshal(request)
	check(err)
	part := state.GatewayPart{Gateway: catalog.Name{Namespace: "default", Name: "edge"}, Name: "shop"}
	_, err = st.Update(t.Context(), func(tx *state.Tx) error {
		return errors.Join(
			state.Clusters.Put(tx, one, state.Cluster{TrustDomain: "mesh.test", FeatureLevel: 4}),
			state.Authorities.PutRaw(tx, provider.Builtin, builtin.State),
			state.Trusts.Put(tx, one, rotation.Trust{Signer: builtin, Other: &external}),
			state.CADrills.Put(tx, one, state.CADrill{Next: builtin}),
			state.CARequests.PutRaw(tx, one, raw),
			state.JWTKeys.Put(tx, one, []state.JWTKey{{ID: "today", Wrapped: wrap(jwtsvid.Purpose + "today")}}),
			state.ACMEAccounts.Put(tx, "le", state.ACMEAccount{Wrapped: wrap(state.ACMEAccounts.Path("le"))}),
			state.ACMECertificates.Put(tx, part, state.ACMECertificate{Issued: state.IssuedCertificate{Wrapped: wrap(state.ACMECertificates.Path(part))}}),
			state.Pairings.Put(tx, "b", state.Pairing{Key: wrap(peering.KeyPurpose)}))
	})
	check(err)
	return 2 + 5 + 2 + 5
}

func TestRotationRewrapsEverySecret(t *testing.T) {
	t.Parallel()
	config, log := Config{TrustDomain: "mesh.test", DataDir: t.TempDir()}, slog.New(slog.DiscardHandler)
	old, next := ca.GenerateClusterKey(), ca.GenerateClusterKey()
	nextID, _ := next.ID()
	nextFile := filepath.Join(config.DataDir, "next.key")
	if err := errors.Join(ca.WriteClusterKey(config.keyFile(), old), ca.WriteClusterKey(nextFile, next)); err != nil {
		t.Fatal(err)
	}
	synctest.Test(t, func(t *testing.T) {
		st := state.New(store.NewMemory(), log)
		ring, err := openKeys(config, "one")
		if err != nil {
			t.Fatal(err)
		}
		rotator := keyring.Rotator{Ring: ring, State: st, Log: log, Peers: func() map[string]keyring.Peer { return nil }, Snapshot: func(context.Context) error { return nil }}
		go func() { _ = st.Run(t.Context()) }()
		go func() { _ = keyring.NewFollower(ring, st, newAuditLog(config, "one", log), log).Run(t.Context()) }()
		secrets := storeSecrets(t, st, ring)
		synctest.Wait()
		first, _ := os.ReadFile(config.keyFile())
		second, _ := os.ReadFile(nextFile)
		if err := os.WriteFile(config.keyFile(), append(first, second...), 0o600); err != nil {
			t.Fatal(err)
		}

		go func() { _ = rotator.Lead(t.Context()) }()
		if _, err := rotator.Rotate(t.Context(), client.RotateKeyRequest{Key: nextID}); err != nil {
			t.Fatal(err)
		}
		for _, when := range []string{"after the rotation", "after late writes under the old key", "after the store lost the rotation"} {
			<-time.After(time.Minute)
			var got []string
			for _, k := range rotator.Status(t.Context(), st.Snapshot()).Keys {
				got = append(got, fmt.Sprint(k.State, " ", k.Secrets))
			}
			if want := []string{"retired 0", fmt.Sprint("active ", secrets)}; !slices.Equal(got, want) {
				t.Errorf("%s: %v, want %v", when, got, want)
			}
			if storeSecrets(t, st, old); strings.Contains(when, "late") {
				if _, err := st.Update(t.Context(), func(tx *state.Tx) error { state.Keyrings.Delete(tx, state.Singleton{}); return nil }); err != nil {
					t.Fatal(err)
				}
			}
		}
		if _, err := ring.Wrap("a new kind of secret", ca.NewSecret([]byte("x"))); err == nil {
			t.Error("a secret was wrapped that no rotation would find")
		}
	})
}

// TestClusterKeyStaysInTheKeyring fails for new code that holds a cluster key itself, which a rotation would not reach. Take a
// ca.Wrapper instead, and add the secret to keyUses.
func TestClusterKeyStaysInTheKeyring(t *testing.T) {
	t.Parallel()
	allowed := []string{"keyring/", "backup/", "audit/keys.go", "files.go"}
	holds := regexp.MustCompile(`\bca\.(ClusterKey|ReadClusterKeys?|GenerateClusterKey)\b`)
	source := os.DirFS(".")
	err := fs.WalkDir(source, ".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		text, err := fs.ReadFile(source, path)
		if holds.Match(text) && !slices.ContainsFunc(allowed, func(prefix string) bool { return strings.HasPrefix(path, prefix) }) {
			t.Errorf("%s holds a cluster key", path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
