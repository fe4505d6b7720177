// Package stored_test opens the state that released programs wrote. record.sh made the archives.
//
// The certificates in an archive expire, and the test must still pass then.
package stored_test

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/audit"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// recording describes the archive of a release.
type recording struct {
	kinds []client.Kind // what the release's client.Kinds returned
	level int           // the feature level that the release stored
}

var recordings = map[string]recording{
	"v0.1.0": {kinds: kindsSinceLevel1, level: 1},
	"v0.2.0": {kinds: kindsSinceLevel4, level: 4},
	"v0.3.0": {kinds: kindsSinceLevel4, level: 5},
	"v0.4.0": {kinds: kindsSinceLevel6, level: 6},
	"v0.5.0": {kinds: kindsSinceLevel6, level: 7},
	"v0.6.0": {kinds: kindsSinceLevel6, level: 8},
	"v0.7.0": {kinds: kindsSinceLevel6, level: 9},
}

var kindsSinceLevel1 = []client.Kind{"namespace", "node", "service", "instance", "intention", "set", "policy", "role"}

var kindsSinceLevel4 = slices.Concat(kindsSinceLevel1, []client.Kind{
	"egress", "peer", "export", "label", "jwt_provider", "service_policy", "route", "rollout", "gateway", "join_rule", "federation",
})

var kindsSinceLevel6 = slices.Concat(kindsSinceLevel4, []client.Kind{"adoption"})

func TestReleasedState(t *testing.T) {
	t.Parallel()

	if _, ok := recordings[programs.Latest().Version]; !ok {
		t.Errorf("%s has no archive: run record.sh", programs.Latest().Version)
	}

	for version, recorded := range recordings {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			dir := extract(t, filepath.Join("testdata", version+".tar.gz"))
			key := filepath.Join(dir, "server", "cluster.key")
			t.Run("data directory", func(t *testing.T) {
				if recorded.level >= 6 {
					rejuvenateIncidents(t, dir)
				}

				api := serve(t, filepath.Join(dir, "server"), key, server.Stores{})
				checkServer(t, api, dir, recorded.kinds)
				checkLevel(t, api, key)
				if recorded.level >= 6 {
					checkIncident(t, api, dir)
				}
			})
			t.Run("audit log", func(t *testing.T) { checkAudit(t, dir, key) })
			t.Run("snapshot", func(t *testing.T) {
				api := serve(t, filepath.Join(dir, "new"), key, server.Stores{})
				_, err := api.RestoreSnapshot(t.Context(), bytes.NewReader(read(t, dir, "snapshot")))
				check.NoError(t, err)
				checkServer(t, api, dir, recorded.kinds)
				checkLevel(t, api, key)
			})
			if recorded.level >= 6 {
				t.Run("internal records", func(t *testing.T) { checkInternalRecords(t, dir, key) })
			}
			t.Run("agent", func(t *testing.T) { checkAgent(t, dir) })
			t.Run("proxy", func(t *testing.T) { checkProxy(t, dir) })
		})
	}
}

// checkServer compares what a server reports with what the release reported.
func checkServer(t *testing.T, api testServer, dir string, kinds []client.Kind) {
	t.Helper()
	for _, kind := range kinds {
		var want client.List
		check.NoError(t, json.Unmarshal(read(t, dir, "expected", kind.Collection()+".json"), &want))
		if len(want.Items) == 0 {
			t.Errorf("the archive has no %s", kind)
		}
		for _, item := range want.Items {
			got, err := api.Get(t.Context(), item.Ref)
			if err != nil {
				t.Errorf("%s %s: %v", kind, item.Name, err)
			} else if item.Revision != 0 && !bytes.Equal(got.Spec, item.Spec) { // built-in resources have no revision, and may change
				t.Errorf("%s %s is\n%s\nwant\n%s", kind, item.Name, got.Spec, item.Spec)
			}
		}
	}
	for source, want := range map[string]bool{"web": true, "cron": false} {
		access, err := api.Check(t.Context(), client.AccessRequest{Source: source, Destination: "api", Method: "GET", Path: "/"})
		if err != nil || access.Allowed != want {
			t.Errorf("%s calls api: %+v, %v; want allowed = %v", source, access, err, want)
		}
	}
	roots, err := api.Roots(t.Context())
	check.NoError(t, err)
	if diff := cmp.Diff(string(read(t, dir, "expected", "roots.pem")), string(roots.PEM("mesh.test"))); diff != "" {
		t.Errorf("roots (-want +got):\n%s", diff)
	}
	tokens, err := api.Tokens(t.Context())
	check.NoError(t, err)
	if !slices.ContainsFunc(tokens.Tokens, func(k client.Token) bool { return k.Description == "ci" && slices.Contains(k.Roles, "watchers") }) {
		t.Errorf("the token ci is missing from %+v", tokens.Tokens)
	}

	// A login over TLS proves that the CA's keys and the token's secret work. Only this needs a valid root.
	if time.Now().Add(24 * time.Hour).After(roots.Roots("mesh.test")[0].NotAfter) {
		return
	}
	secret := strings.TrimSpace(string(read(t, dir, "expected", "ci.token")))
	remote, err := client.New(client.Config{Address: api.address, Roots: roots, Token: ca.NewSecret([]byte(secret))})
	check.NoError(t, err)
	defer remote.CloseIdleConnections()
	check.Within(t, time.Minute, "the token ci logs in", func() string {
		me, err := remote.Whoami(t.Context())
		if err != nil {
			return err.Error()
		}
		if me.Token == nil || me.Token.Description != "ci" {
			t.Errorf("whoami: %+v; want the token ci", me)
		}
		if slices.Contains(kinds, client.KindPeer) && me.Peers["site-b"] != "other.test" {
			t.Errorf("whoami: %+v; want the peer site-b", me)
		}
		return ""
	})
}

// checkLevel checks that opening the state raised its stored feature level to the minimum, so that earlier releases refuse it, but no
// further, which would prevent a downgrade.
func checkLevel(t *testing.T, api testServer, keyFile string) {
	t.Helper()

	keys, err := ca.ReadClusterKeys(keyFile)
	check.NoError(t, err)

	check.Retry(t, "the minimum feature level is stored", func() error {
		var saved bytes.Buffer
		if _, err := api.SaveSnapshot(t.Context(), &saved); err != nil {
			return err
		}

		contents, err := backup.Read(&saved, backup.Cluster{TrustDomain: "mesh.test", Key: keys[0], OtherKeys: keys[1:]})
		if err != nil {
			return err
		}

		cluster, _ := state.Clusters.Get(state.Load(contents.Pairs), state.Singleton{})
		if cluster.Value.FeatureLevel != catalog.MinFeatureLevel {
			return fmt.Errorf("the stored level is %d, want %d", cluster.Value.FeatureLevel, catalog.MinFeatureLevel)
		}

		return nil
	})
}

// checkAudit verifies the release's records and those that this version appended, as one signed chain.
func checkAudit(t *testing.T, dir, keyFile string) {
	t.Helper()
	var before audit.Report
	check.NoError(t, json.Unmarshal(read(t, dir, "expected", "audit.json"), &before))

	clusterKeys, err := ca.ReadClusterKeys(keyFile)
	check.NoError(t, err)
	var keys []ca.Secret
	for _, clusterKey := range clusterKeys {
		keys = append(keys, check.Must(audit.Key(clusterKey)))
	}

	after, err := audit.Verify(filepath.Join(dir, "server", "audit"), keys...)
	if err != nil || !after.Signed || !after.From.Equal(before.From) || after.Last < before.Last {
		t.Errorf("audit log: %+v, %v; the release reported %+v", after, err, before)
	}
}

func checkAgent(t *testing.T, dir string) {
	t.Helper()
	state, err := statedir.Open(filepath.Join(dir, "agent"))
	check.NoError(t, err)
	identity, err := join.Load(state)
	check.NoError(t, err)
	if identity.Node != "vm-a" || !bytes.Equal(identity.Bundle.PEM("mesh.test"), read(t, dir, "expected", "roots.pem")) {
		t.Errorf("identity: %+v", identity)
	}
	cached := view.New(view.Config{Log: slog.New(slog.NewTextHandler(t.Output(), nil)), Dir: state})
	check.NoError(t, cached.Load())
	api := catalog.Name{Namespace: "default", Name: "api"}
	for _, topic := range []view.Topic{view.Roots(), view.Node(), view.Intentions(api)} {
		if !cached.Snapshot().Has(topic) {
			t.Errorf("the agent's cache lacks %v", topic)
		}
	}
}

func checkProxy(t *testing.T, dir string) {
	t.Helper()
	cache := feed.NewDiskCache(filepath.Join(dir, "proxy"))
	check.NoError(t, cache.CheckMode())
	parts, err := cache.Plan()
	check.NoError(t, err)
	plan, err := proxy.Assemble(parts)
	check.NoError(t, err)
	check.NoError(t, plan.Validate())
	if !slices.ContainsFunc(plan.Policies, func(p proxy.Policy) bool { return len(p.Intentions) == 1 && p.Intentions[0].Source == "web" }) {
		t.Errorf("the plan lacks the intention from web: %+v", plan.Policies)
	}
	keys, err := cache.Keys()
	check.NoError(t, err)
	for _, service := range []string{"api", "web"} {
		if !slices.ContainsFunc(keys, func(k feed.Key) bool { return k.ID.Name == service && len(k.Key) > 0 }) {
			t.Errorf("no key for %s in %v", service, keys)
		}
	}
}

// testServer is a client of a server's admin socket, and the address of its TLS port.
type testServer struct {
	*client.Client
	address string
}

// serve runs a server until the test ends.
func serve(t *testing.T, dir, keyFile string, store server.Stores) testServer {
	t.Helper()
	check.NoError(t, os.MkdirAll(dir, 0o700))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check.NoError(t, err)
	peerListener, err := net.Listen("tcp", "127.0.0.1:0")
	check.NoError(t, err)
	s, err := server.New(server.Config{
		DataDir: dir, ClusterKeyFile: keyFile, TrustDomain: "mesh.test", Name: "s1", Advertise: "127.0.0.1", Listener: listener, PeerListener: peerListener,
		Store: store,
	}, slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn})))
	check.NoError(t, err)
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx); close(done) }()
	t.Cleanup(func() {
		cancel()
		check.NoError(t, <-done)
	})
	select {
	case <-s.Started():
	case err := <-done:
		t.Fatalf("the server did not start: %v", err)
	}
	api, err := client.New(client.Config{Address: "unix://" + filepath.Join(dir, "admin.sock"), Timeout: time.Minute})
	check.NoError(t, err)
	return testServer{api, listener.Addr().String()}
}

// extract unpacks an archive into a temporary directory, and returns its path.
func extract(t *testing.T, archive string) string {
	t.Helper()
	dir := t.TempDir()
	unzipped, err := gzip.NewReader(bytes.NewReader(read(t, archive)))
	check.NoError(t, err)
	for files := tar.NewReader(unzipped); ; {
		header, err := files.Next()
		if errors.Is(err, io.EOF) {
			return dir
		}
		check.NoError(t, err)
		path := filepath.Join(dir, header.Name)
		if header.Typeflag == tar.TypeDir {
			check.NoError(t, os.Mkdir(path, 0o700))
			continue
		}
		check.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		file, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY, 0o600)
		check.NoError(t, err)
		check.NoError(t, errors.Join(copySparse(file, files, header.Size), file.Close()))
	}
}

// copySparse copies size bytes, and skips blocks of zeros. Each archive has 128 MiB of preallocated Raft log.
func copySparse(to *os.File, from io.Reader, size int64) error {
	const blockSize = 64 << 10
	buffer, zeros := make([]byte, blockSize), make([]byte, blockSize)

	for offset := int64(0); offset < size; offset += blockSize {
		block := buffer[:min(blockSize, size-offset)]
		if _, err := io.ReadFull(from, block); err != nil {
			return err
		}
		if bytes.Equal(block, zeros[:len(block)]) {
			continue
		}
		if _, err := to.WriteAt(block, offset); err != nil {
			return err
		}
	}
	return to.Truncate(size)
}

func read(t *testing.T, path ...string) []byte {
	t.Helper()
	data, err := os.ReadFile(filepath.Join(path...))
	check.NoError(t, err)
	return data
}
