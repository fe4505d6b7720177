//go:build integration

package upgrade_test

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// site is a mesh with one host, which is also its mesh gateway.
type site struct {
	*meshtest.Mesh
	t    *testing.T
	name string
	host *meshtest.Host
}

// startSites returns the peer meshes a and b. Every process of b runs the given release.
func startSites(t *testing.T, releaseOfB programs.Release) (a, b *site) {
	t.Helper()

	a = &site{t: t, name: "a", Mesh: meshtest.Start(t, meshtest.Config{Namespaces: true, DefaultPorts: true})}
	b = &site{t: t, name: "b", Mesh: a.StartNeighbor("b", meshtest.Config{
		Namespaces: true, DefaultPorts: true, ServerReleases: []programs.Release{releaseOfB},
	})}
	a.host = a.Join("vm-a", meshtest.HostConfig{})
	b.host = b.Join("vm-b", meshtest.HostConfig{Agent: releaseOfB, Proxy: releaseOfB})

	for _, s := range []*site{a, b} {
		s.host.DefineService("mesh-gateway", fmt.Sprintf(`mesh_gateway { wan_address = "%s:7444" }`, s.host.Machine.Address))
	}

	a.Peer("a", b.Mesh, "b")

	return a, b
}

// cutLink drops all packets between two sites, and waits until both have noticed.
func cutLink(a, b *site) {
	a.PartitionGroups([]*machines.Host{a.Servers[0].Machine, a.host.Machine}, []*machines.Host{b.Servers[0].Machine, b.host.Machine})
	a.AwaitOutput("unreachable", "peers")
	b.AwaitOutput("unreachable", "peers")
}

func restoreLink(a, b *site) {
	a.Heal()
	a.AwaitOutput(" connected ", "peers")
	b.AwaitOutput(" connected ", "peers")
}

// define writes a service file, whose name may differ from the service's.
func (s *site) define(file, format string, args ...any) {
	s.host.Machine.Write(fmt.Sprintf(format, args...), 0o644, "services.d", file+".hcl")
}

// deploy starts a version of api that responds with its name, and with status 500 while broken, which may be nil, is set.
func (s *site) deploy(version string, broken *atomic.Bool) {
	port := s.host.Serve(func(w http.ResponseWriter, _ *http.Request) {
		if broken != nil && broken.Load() {
			w.WriteHeader(http.StatusInternalServerError)
		}

		_, _ = fmt.Fprint(w, version)
	})

	s.define(version, "service \"api\" {\nid = %q\nport = %d\nprotocol = \"http\"\nmeta = { version = %[1]q }\n}", version, port)
}

func (s *site) client() *http.Client {
	client := s.host.Client(&http.Transport{})
	client.Timeout = 5 * time.Second

	return client
}

// awaitOnly waits until each of many requests in a row gets one of the wanted responses, and all of those occur.
func (s *site) awaitOnly(url string, want ...string) {
	s.t.Helper()

	client := s.client()

	check.Within(s.t, check.Timeout, fmt.Sprintf("%s at site %s responds with %q", url, s.name, want), func() string {
		got := map[string]int{}
		for range 40 {
			got[meshtest.Get(client, url)]++
		}

		if !slices.Equal(slices.Sorted(maps.Keys(got)), want) {
			return fmt.Sprint(got)
		}

		return ""
	})
}

// load sends requests until the returned function is called, which returns how often each response occurred.
func (s *site) load(url string) (stop func() map[string]int) {
	var group sync.WaitGroup
	var stopped atomic.Bool

	client, responses := s.client(), map[string]int{}

	group.Go(func() {
		for !stopped.Load() {
			responses[meshtest.Get(client, url)]++

			time.Sleep(10 * time.Millisecond)
		}
	})

	stop = func() map[string]int {
		stopped.Store(true)
		group.Wait()

		return responses
	}
	s.t.Cleanup(func() { stop() })

	return stop
}

// requireSuccesses fails the test unless there are responses, and all have the status 200.
func requireSuccesses(t *testing.T, responses map[string]int) {
	t.Helper()

	for response := range responses {
		if !strings.HasPrefix(response, "200 ") {
			t.Fatalf("local calls failed: %v", responses)
		}
	}

	if len(responses) == 0 {
		t.Fatal("no local call was made")
	}
}

const exportedAPI = `
export "api" { to = [%[1]q] }
intention "web" "api" { action = "allow" }
intention "%[1]s:web" "api" { action = "allow" }
`

const versionedAPI = `
service_policy "api" {
  subsets        = { v1 = { version = "v1" }, v2 = { version = "v2" } }
  default_subset = "v1"
  %s
}
`

const (
	localURL  = "http://127.0.0.1:9001/"
	remoteURL = "http://127.0.0.1:9002/"
	fromV1    = "200 [] v1"
	fromV2    = "200 [] v2"
)

// defineWeb defines the caller for localURL and remoteURL.
func (s *site) defineWeb(service, peer string) {
	s.define("web", "service \"web\" {\nupstream %q { local_port = 9001 }\nupstream \"%s:%[1]s\" { local_port = 9002 }\n}", service, peer)
}

// TestRolloutWithRemoteCallers releases versions at site a, which site b calls both directly and through its failover.
func TestRolloutWithRemoteCallers(t *testing.T) {
	t.Parallel()

	var broken atomic.Bool

	a, b := startSites(t, meshtest.Checkout())
	a.deploy("v1", nil)
	a.deploy("v2", &broken)
	a.defineWeb("api", "b")
	b.defineWeb("api", "a")
	a.Apply(fmt.Sprintf(exportedAPI, "b") + fmt.Sprintf(versionedAPI, ""))
	b.Apply(`intention "web" "api" { action = "allow" }` + fmt.Sprintf(versionedAPI, `peer_failover { peers = ["a"] }`))

	awaitRemote := func(want ...string) {
		t.Helper()
		b.awaitOnly(remoteURL, want...)
		b.awaitOnly(localURL, want...)
	}
	awaitRemote(fromV1)

	// Only site b calls the service.
	a.Meshctl("rollout", "api", "--to", "version=v2", "--steps", "50,100", "--every", "1h", "--min-requests", "10")
	awaitRemote(fromV1, fromV2)

	stopRemote := b.load(remoteURL)

	cutLink(a, b)
	restoreLink(a, b)
	awaitRemote(fromV1, fromV2) // the cut hasn't rolled it back

	broken.Store(true)
	awaitRolloutState(a, "returned")
	a.AwaitOutput("guard errors", "get", "rollout", "api", "-o", "json")
	awaitRemote(fromV1)

	// The fixed version is released while site b is unreachable.
	broken.Store(false)
	a.awaitOnly(localURL, fromV1)
	stopLocal := a.load(localURL)

	a.Meshctl("rollout", "resume", "api")
	cutLink(a, b)
	a.Apply(`rollout "api" {
  to           = { version = "v2" }
  steps        = [50, 100]
  every        = "1s"
  min_requests = 10
}`)
	awaitRolloutState(a, "done")
	restoreLink(a, b)
	awaitRemote(fromV2)

	stopRemote()
	requireSuccesses(t, stopLocal())
}

func awaitRolloutState(s *site, state string) {
	s.t.Helper()
	s.AwaitOutput(fmt.Sprintf(`"state": %q`, state), "get", "rollout", "api", "-o", "json")
}

// TestPeerOnTheLatestRelease checks that a peer mesh that can't follow rollouts reaches only the version that is safe, and that
// its own services can still be called.
func TestPeerOnTheLatestRelease(t *testing.T) {
	t.Parallel()

	a, old := startSites(t, programs.Latest())
	a.deploy("v1", nil)
	a.deploy("v2", nil)
	a.defineWeb("api", "b")
	old.defineWeb("api", "a")
	a.Apply(fmt.Sprintf(exportedAPI, "b"))
	old.Apply(fmt.Sprintf(exportedAPI, "a") + `service_policy "api" {
  peer_failover { peers = ["a"] }
}`)

	awaitOld := func(want ...string) {
		t.Helper()
		old.awaitOnly(remoteURL, want...)
		old.awaitOnly(localURL, want...)
	}
	awaitOld(fromV1, fromV2)

	a.Meshctl("rollout", "api", "--to", "version=v2", "--steps", "50,100", "--every", "1h")
	a.awaitOnly(localURL, fromV1, fromV2)
	awaitOld(fromV1)

	a.Meshctl("rollout", "promote", "api", "--full")
	awaitOld(fromV2)

	a.Meshctl("rollout", "rollback", "api")
	awaitOld(fromV1)

	// Both sites' default subset still names the version that the next rollout replaces.
	a.Apply(fmt.Sprintf(versionedAPI, ""))
	old.Apply(fmt.Sprintf(versionedAPI, `peer_failover { peers = ["a"] }`))
	a.Meshctl("rollout", "resume", "api")
	a.Meshctl("rollout", "promote", "api", "--full")
	awaitOld(fromV2)

	old.deploy("v1", nil)
	old.deploy("v2", nil)
	old.AwaitOutput("v2", "instances", "api")
	a.awaitOnly(remoteURL, fromV1)

	// Its holders' proxies confirm a role too.
	setA, setOld := a.database(), old.database()
	setA("replica")
	setOld("primary")
	a.defineWeb("db", "b")
	a.Apply(fmt.Sprintf(spanningDatabase, "b", `role_peers = ["b"]`))
	old.Apply(fmt.Sprintf(spanningDatabase, "a", ""))
	a.awaitOnly(localURL, "200 [] b")

	setOld("replica")
	setA("primary")
	a.awaitOnly(localURL, "200 [] a")

	// Halfway through its upgrade, the old agent gets the whole import from a new server.
	old.Servers[0].Upgrade(meshtest.Checkout())
	a.Meshctl("rollout", "rollback", "api")
	old.awaitOnly(remoteURL, fromV1)
}

const spanningDatabase = `
export "db" { to = [%[1]q] }
intention "web" "db" { action = "allow" }
intention "%[1]s:web" "db" { action = "allow" }
service_policy "db" {
  default_subset = "primary"
  role "primary" { exclusive = true }
  %[2]s
}
`

// database starts a TCP application that responds with the site's name, and returns a function that registers it with a role.
func (s *site) database() (setRole func(role string)) {
	port := s.host.Serve(meshtest.Respond(s.name))

	return func(role string) {
		s.define("db", "service \"db\" {\nport = %d\nprotocol = \"tcp\"\nmeta = { role = %q }\n}", port, role)
	}
}

// awaitRefusal waits until new sessions to localURL fail.
func (s *site) awaitRefusal() {
	s.t.Helper()

	client := s.host.Client(&http.Transport{DisableKeepAlives: true})
	client.Timeout = 5 * time.Second

	check.Within(s.t, check.Timeout, "site "+s.name+" refuses new sessions", func() string {
		if got := meshtest.Get(client, localURL); strings.HasPrefix(got, "200") {
			return got
		}

		return ""
	})
	requireNoResponses(s.t, client, localURL)
}

// TestRoleAcrossSites moves an exclusive role between two sites, whose applications never close a session themselves.
func TestRoleAcrossSites(t *testing.T) {
	t.Parallel()

	const fromA, fromB = "200 [] a", "200 [] b"

	a, b := startSites(t, meshtest.Checkout())
	setA, setB := a.database(), b.database()
	setA("primary")
	setB("replica")
	a.defineWeb("db", "b")
	b.define("web", `service "web" {
  upstream "db" {
    subset     = "primary"
    local_port = 9001
  }
  upstream "orders" { local_port = 9003 }
}`)
	b.host.DefineService("orders", "port = 1\nprotocol = \"tcp\"")
	b.AwaitOutput("orders", "instances")
	b.AwaitOutput("db", "instances")
	b.Apply(fmt.Sprintf(spanningDatabase, "a", "") + `
intention "web" "orders" { action = "allow" }
route "orders" {
  rules = [{ to = [{ service = "db" }] }]
}`)
	a.Apply(fmt.Sprintf(spanningDatabase, "b", `role_peers = ["b"]`))
	b.Apply(fmt.Sprintf(spanningDatabase, "a", `role_peers = ["a"]`))
	b.awaitOnly("http://127.0.0.1:9003/", fromA) // through another service's route

	poolA, poolB := a.client(), b.client()
	meshtest.AwaitResponse(t, poolA, localURL, fromA)
	meshtest.AwaitResponse(t, poolB, localURL, fromA)

	setA("replica")
	setB("primary")
	meshtest.AwaitResponse(t, poolA, localURL, fromB)
	meshtest.AwaitResponse(t, poolB, localURL, fromB)

	// A conflict refuses new sessions, so this load succeeds only while its one session stays open.
	stopLoad := b.load(localURL)
	b.awaitOnly(localURL, fromB)

	setA("primary")

	for _, s := range []*site{a, b} {
		check.Eventually(t, "site "+s.name+" reports the conflict", func() bool {
			return strings.Contains(s.Servers[0].Meshctl("alerts", "-o", "json").Stdout, "role_conflict")
		})
		s.awaitRefusal()
	}

	cutLink(a, b)
	a.awaitRefusal() // silence doesn't settle the conflict
	b.awaitRefusal()

	setA("replica")
	restoreLink(a, b)
	a.awaitOnly(localURL, fromB)

	// Site a takes over while only the servers are cut off from each other, so b's former claim could still be reached.
	a.Partition(a.Servers[0].Machine, b.Servers[0].Machine)
	a.AwaitOutput("unreachable", "peers")
	a.awaitOnly(localURL, fromB)

	setA("primary")
	meshtest.AwaitResponse(t, poolA, localURL, fromA)

	setA("replica")
	a.awaitRefusal() // the lack of a local holder doesn't revive b's claim

	restoreLink(a, b)
	a.awaitOnly(localURL, fromB)
	requireSuccesses(t, stopLoad())
}
