package server_test

import (
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/audit"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/check"
)

// testKey is a cluster key with its ID, and its line in a key file.
type testKey struct {
	ca.ClusterKey
	id, line string
}

func newTestKey(t *testing.T) testKey {
	t.Helper()
	key, path := ca.GenerateClusterKey(), filepath.Join(t.TempDir(), "key")
	err := ca.WriteClusterKey(path, key)
	line, readErr := os.ReadFile(path)
	id, idErr := key.ID()
	if err := errors.Join(err, readErr, idErr); err != nil {
		t.Fatal(err)
	}
	return testKey{key, id, string(line)}
}

// placeKeys replaces the key file in a directory.
func placeKeys(t *testing.T, dir string, keys ...testKey) {
	t.Helper()
	path, text := filepath.Join(dir, "cluster.key"), ""
	for _, key := range keys {
		text += key.line
	}
	if err := errors.Join(os.WriteFile(path+".new", []byte(text), 0o600), os.Rename(path+".new", path)); err != nil {
		t.Fatal(err)
	}
}

func (i *instance) sdk(t *testing.T) *client.Client {
	t.Helper()
	api, err := client.New(client.Config{Address: "unix://" + i.AdminSocket(), Timeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	return api
}

// awaitKeys waits until no rotation runs, and the keys have the wanted states and secrets.
func (i *instance) awaitKeys(t *testing.T, active testKey, retired ...testKey) {
	t.Helper()
	api := i.sdk(t)
	check.Eventually(t, "key "+active.id+" has all secrets", func() bool {
		status, err := api.ClusterKeys(t.Context())
		ok := err == nil && !status.Rotating && status.Active == active.id && len(status.Keys) == len(retired)+1
		for n := 0; ok && n < len(retired); n++ {
			ok = status.Keys[n].ID == retired[n].id && status.Keys[n].State == client.KeyRetired && status.Keys[n].Secrets == 0
		}
		for _, s := range status.Servers {
			ok = ok && (!s.Responded || s.AuditKey == active.id)
		}
		return ok
	})
}

// dialWith connects to the port of servers as one that proves only the given key, and accepts both.
func dialWith(t *testing.T, address string, key, other testKey) (*tls.Conn, error) {
	t.Helper()
	a, err := ca.NewAdmission(key.ClusterKey, trustDomain, "server-9")
	if err == nil {
		err = a.SetKeys(ca.AdmissionKeys{Present: []ca.ClusterKey{key.ClusterKey}, Accept: []ca.ClusterKey{key.ClusterKey, other.ClusterKey}})
	}
	if err != nil {
		t.Fatal(err)
	}
	conn, err := tls.Dial("tcp", address, a.ClientConfig("", ca.ALPNRaft))
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { _ = conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	_, err = conn.Read(make([]byte, 1)) // the greeting, or the refusal
	return conn, err
}

// whenAvailable repeats a call for as long as the cluster reports that it is unavailable, and returns the first other result. On an
// overloaded machine, an election can happen at any time.
func whenAvailable(t *testing.T, call func() (any, error)) (err error) {
	t.Helper()
	check.Retry(t, "the cluster is available", func() error {
		if _, err = call(); client.CodeOf(err) == client.CodeUnavailable {
			return err
		}
		return nil
	})
	return err
}

func TestClusterKeyRotation(t *testing.T) {
	t.Parallel()
	c, old, next := newTrio(t), newTestKey(t), newTestKey(t)
	c.key = ""
	for i, dir := range c.dirs {
		placeKeys(t, dir, old)
		c.start(t, i)
	}
	for i := range c.dirs {
		c.await(t, i)
	}
	first := c.running[0]
	api, snapshot := first.sdk(t), first.snapshot(t)
	refused := func(want string) {
		t.Helper()
		check.Eventually(t, "a refusal that says "+want, func() bool {
			_, err := api.RotateClusterKey(t.Context(), client.RotateKeyRequest{Key: next.id})
			return client.CodeOf(err) == client.CodeConflict && strings.Contains(err.Error(), want)
		})
	}
	placeKeys(t, c.dirs[0], old, next)
	placeKeys(t, c.dirs[1], next, old)
	refused("server server-2 has it, but it is not listed after the active key; server server-3 doesn't have it")
	placeKeys(t, c.dirs[1], old, next)
	c.running[2].stop()
	refused("server server-3 is unreachable")

	established, err := dialWith(t, c.peers[0], old, next)
	if err != nil {
		t.Fatal(err)
	}
	for range 2 { // repeating it is safe
		check.Eventually(t, "the rotation starts", func() bool {
			_, err := api.RotateClusterKey(t.Context(), client.RotateKeyRequest{Key: next.id, SkipServers: []string{"server-3"}})
			return err == nil
		})
	}
	first.awaitKeys(t, next, old)
	if _, err := io.Copy(io.Discard, established); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("a connection of the retired key stays open")
	}
	err = whenAvailable(t, func() (any, error) { return api.RotateClusterKey(t.Context(), client.RotateKeyRequest{Key: old.id}) })
	if client.CodeOf(err) != client.CodeConflict {
		t.Errorf("back to the retired key: %v", err)
	}

	// The server that was down learns why it is refused, and rejoins without a restart.
	c.start(t, 2)
	check.Eventually(t, "the log names the new key", func() bool {
		return strings.Contains(c.logs[2].String(), "it uses key "+next.id+", and this server uses "+old.id)
	})
	placeKeys(t, c.dirs[2], old, next)
	c.await(t, 2)

	// Only the server that restores needs the snapshot's key.
	placeKeys(t, c.dirs[1], next)
	restore := func(through *client.Client) error {
		return whenAvailable(t, func() (any, error) { return through.RestoreSnapshot(t.Context(), strings.NewReader(snapshot)) })
	}
	if err := restore(c.running[1].sdk(t)); client.CodeOf(err) != client.CodeConflict {
		t.Errorf("a restore without the snapshot's key: %v", err)
	}
	if err := restore(api); err != nil {
		t.Fatal(err)
	}
	c.running[2].awaitKeys(t, next, old)
	oldAudit, _ := audit.Key(old.ClusterKey)
	nextAudit, _ := audit.Key(next.ClusterKey)
	for i, dir := range c.dirs {
		c.running[i].stop()
		if i == 0 { // it must not fall back to the first key in its file
			if err := os.WriteFile(filepath.Join(dir, "keyring.json"), nil, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		c.start(t, i)
		c.await(t, i)
		if _, err := dialWith(t, c.peers[i], old, next); err == nil {
			t.Errorf("server %d admits the retired key", i+1)
		}
		if _, err := dialWith(t, c.peers[i], next, old); err != nil {
			t.Errorf("server %d refuses the active key: %v", i+1, err)
		}
		if _, err := audit.Verify(filepath.Join(dir, "audit"), oldAudit, nextAudit); err != nil {
			t.Error(err)
		}
	}
}

func TestRestoreAcrossKeysOnNewServers(t *testing.T) {
	t.Parallel()
	old, next := newTestKey(t), newTestKey(t)
	serve := func(keys ...testKey) *instance {
		dir := privateDir(t)
		placeKeys(t, dir, keys...)
		return mustRun(t, server.Config{DataDir: dir})
	}
	lost := serve(old)
	before, roots := lost.snapshot(t), lost.roots(t)
	placeKeys(t, lost.dir, old, next)
	if _, err := lost.sdk(t).RotateClusterKey(t.Context(), client.RotateKeyRequest{Key: next.id}); err != nil {
		t.Fatal(err)
	}
	during := lost.snapshot(t)
	lost.awaitKeys(t, next, old)
	after := lost.snapshot(t)
	lost.stop()

	for name, row := range map[string]struct {
		snapshot string
		keys     []testKey
	}{"before": {before, []testKey{old, next}}, "during": {during, []testKey{old, next}}, "after": {after, []testKey{next}}} {
		fresh := serve(row.keys...)
		if _, err := fresh.sdk(t).RestoreSnapshot(t.Context(), strings.NewReader(row.snapshot)); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		fresh.awaitKeys(t, next, old)
		fresh.stop()
		placeKeys(t, fresh.dir, next)
		if again := mustRun(t, server.Config{DataDir: fresh.dir}); !again.roots(t).Equal(roots) {
			t.Errorf("%s: the CA is another one", name)
		}
	}

	// Servers that run on the retired key must not take over the mesh.
	stale := serve(old)
	placeKeys(t, stale.dir, old, next)
	if _, err := stale.sdk(t).RestoreSnapshot(t.Context(), bytes.NewBufferString(after)); !strings.Contains(fmt.Sprint(err), "was replaced before the snapshot") {
		t.Errorf("a restore under the retired key: %v", err)
	}
	placeKeys(t, lost.dir, old)
	if _, err := run(t, server.Config{DataDir: lost.dir}); !strings.Contains(fmt.Sprint(err), "append the active key, "+next.id) {
		t.Errorf("a start with only the retired key: %v", err)
	}
}
