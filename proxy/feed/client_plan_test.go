package feed_test

import (
	"crypto/sha256"
	"encoding/base64"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
)

// planWithEndpoints has three clusters with the same n endpoints.
func (s *signer) planWithEndpoints(revision uint64, n int) proxy.Config {
	config := s.plan(revision, 3)

	for i := range config.Clusters {
		for j := range n {
			endpoint := proxy.Endpoint{Instance: strconv.Itoa(j), Address: "127.0.0.1:1", ServerName: "http.i.s.default.mesh"}
			config.Clusters[i].Endpoints = append(config.Clusters[i].Endpoints, endpoint)
		}
	}

	return config
}

// deliver sends a plan, and waits until the proxy has confirmed its digest.
func (a *agent) deliver(t *testing.T, config proxy.Config) {
	t.Helper()

	origin := feed.Origin{Stream: 1, Position: config.Position}
	check.NoError(t, a.SetPlanFrom("vm-a", config, origin))
	a.waitStatus(t, "the plan is confirmed", func(all []feed.ProxyStatus) bool {
		return len(all) == 1 && all[0].Current && all[0].Origin == origin && all[0].Applied == config.Position
	})
}

// releasedDigest computes a digest as released agents and proxies do.
func releasedDigest(config proxy.Config) string {
	var hashes []string
	for _, part := range check.Must(proxy.Split(config)) {
		hashes = append(hashes, part.Hash)
	}

	slices.Sort(hashes)
	sum := sha256.Sum256([]byte(strings.Join(hashes, "")))

	return base64.RawURLEncoding.EncodeToString(sum[:])
}

func TestPlanFramesAreCompact(t *testing.T) {
	type shape struct{ put, groups int }

	var frame, digest atomic.Value

	s, a := newSigner(t), startAgent(t, socketPath(t))
	startProxy(t, relay(t, a.path, func(f *feed.Frame) {
		switch {
		case f.Plan != nil:
			frame.Store(shape{len(f.Plan.Put), len(f.Plan.Groups)})
			f.Plan.Sum = false // as with 0.7.0 at either end
		case f.Applied != nil:
			digest.Store(f.Applied.Digest)
		}
	}), "")

	want := []shape{{3, 1}, {0, 0}, {0, 1}}

	for i, endpoints := range []int{3, 3, 2} {
		config := s.planWithEndpoints(uint64(i+1), endpoints)
		a.deliver(t, config)

		if frame.Load() != want[i] || digest.Load() != releasedDigest(config) {
			t.Errorf("plan %d: got %v and %v, want %v and %v", i, frame.Load(), digest.Load(), want[i], releasedDigest(config))
		}
	}
}

func cachedRevision(dir string) uint64 {
	return check.Must(proxy.Assemble(check.Must(feed.NewDiskCache(dir).Plan()))).Position.Revision
}

func TestUrgentChangesAreSavedPromptly(t *testing.T) {
	s, a, dir := newSigner(t), startAgent(t, socketPath(t)), filepath.Join(t.TempDir(), "state")
	startProxy(t, a.path, dir)

	config := s.planWithEndpoints(0, 3)

	for i, change := range []func(){
		func() {},
		func() { config.Policies = []proxy.Policy{{Service: catalog.Name{Namespace: "default", Name: "web"}}} },
		func() { config.Bundle = config.Bundle.Revoke(ca.Hash{1}) },
		func() { config.Clusters[0].Denied, config.Clusters[0].Endpoints = "no intention", nil },
		func() { config.Clusters[1].Roles = &proxy.ClusterRoles{Source: config.Clusters[1].Service} },
		func() { config.Clusters[1].Endpoints = config.Clusters[1].Endpoints[1:] },
		func() { config.Position.Generation = "g2" },
	} {
		config.Clusters = slices.Clone(config.Clusters)
		change()

		want := config.Position.Revision + 1

		// The change is on disk before it is confirmed. The new revisions must not be saved.
		for range 3 {
			config.Position.Revision++
			a.deliver(t, config)

			if got := cachedRevision(dir); got != want {
				t.Errorf("change %d: the cache has revision %d, want %d", i, got, want)
			}
		}
	}
}

func TestDelayedChangesAreFlushed(t *testing.T) {
	s, a, dir := newSigner(t), startAgent(t, socketPath(t)), filepath.Join(t.TempDir(), "state")
	_, _, stop := startProxy(t, a.path, dir)

	a.deliver(t, s.planWithEndpoints(1, 3))
	a.deliver(t, s.planWithEndpoints(2, 3))
	a.stop()
	check.Eventually(t, "losing the agent saves the plan", func() bool { return cachedRevision(dir) == 2 })

	startAgent(t, a.path).deliver(t, s.planWithEndpoints(3, 2))
	stop()

	if got := cachedRevision(dir); got != 3 {
		t.Errorf("after the exit, the cache has revision %d, want 3", got)
	}
}
