//go:build integration

package sites_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// TestMove moves a service to the other site in steps, through mesh gateways, and then back. The second time, the link fails halfway.
func TestMove(t *testing.T) {
	m := newMove(t)

	for _, percent := range []int{10, 50, 100} {
		m.shift(percent)
		m.expectNoAlerts()
	}

	check.NoError(t, os.Remove(m.hosts[siteA].Machine.Path("services.d", "api.hcl")))
	check.Eventually(t, "api has left site a", func() bool { return !strings.Contains(m.a.Meshctl("instances"), "api") })
	m.shift(100)
	m.expectNoAlerts()

	m.defineAPI(siteA)

	for _, percent := range []int{50, 0, 50} {
		m.shift(percent)
		m.expectNoAlerts()
	}

	t.Log("cutting the link at", time.Now().Format(time.StampMilli))
	m.a.PartitionGroups(m.machinesOf(siteA), m.machinesOf(siteB))
	time.Sleep(check.Size(3*time.Second, 15*time.Second))
	m.load.await(t, "local calls continue while the link is cut", "cart a", "http a", "grpc a", "tcp a")
	m.a.Heal()
	m.shift(50)

	// A handshake that the cut interrupted can time out after the link is back. Its calls need site a to fall back on.
	m.load.awaitCallsInProgress()
	m.shift(100)
	m.shift(0)

	total, failures := m.load.stop()
	if len(failures) > 0 {
		t.Errorf("calls failed: %v", failures)
	}

	t.Logf("%d calls", total)
}

// A move is two sites that both run api, and the calls of web in site a.
type move struct {
	t     *testing.T
	a, b  *meshtest.Mesh
	hosts map[site]*meshtest.Host
	// definitions are the ports of api in each site.
	definitions map[site]string
	load        *load
}

func protocols() []string { return []string{"http", "grpc", "tcp"} }

func newMove(t *testing.T) *move {
	t.Helper()

	a := meshtest.Start(t, meshtest.Config{Namespaces: true, TrustDomain: trustDomain(siteA)})
	b := a.StartNeighbor("b", meshtest.Config{Namespaces: true, TrustDomain: trustDomain(siteB)})
	a.Peer("a", b, "b")

	m := &move{
		t: t, a: a, b: b, definitions: map[site]string{},
		hosts: map[site]*meshtest.Host{siteA: a.Join("vm-a", meshtest.HostConfig{}), siteB: b.Join("vm-b", meshtest.HostConfig{})},
	}

	for s, host := range m.hosts {
		host.DefineService("mesh-gateway", fmt.Sprintf("mesh_gateway { wan_address = \"%s:7444\" }", host.Machine.Address))

		for protocol, port := range map[string]uint16{"http": host.Serve(identify(s)), "tcp": host.Serve(identify(s)), "grpc": serveGRPC(host, s)} {
			m.definitions[s] += fmt.Sprintf("port %q {\nport = %d\nprotocol = %[1]q\ndefault = %[3]v\n}\n", protocol, port, protocol == "http")
		}

		m.defineAPI(s)
	}

	web := m.hosts[siteA]
	web.RunService("cart", identify(siteA))
	web.DefineService("web", `
		upstream "cart" { local_port = 9000 }
		upstream "b:api" { local_port = 9009 }`+apiUpstream("http", 9001)+apiUpstream("grpc", 9002)+apiUpstream("tcp", 9003))

	a.Apply(`intention "web" "*" { action = "allow" }`)

	// A busy machine can miss the default connect timeout. With a long one, calls wait for the link instead of going to site a.
	if !check.Full() {
		for _, service := range []string{"api", "cart"} {
			a.Apply(fmt.Sprintf(`service_policy %q { timeouts = { connect = "2m" } }`, service))
		}
	}

	b.Apply("export \"api\" { to = [\"a\"] }\nintention \"a:web\" \"api\" { action = \"allow\" }")

	pooled, unpooled := web.Client(&http.Transport{}), web.Client(&http.Transport{DisableKeepAlives: true})
	for port, want := range map[int]site{9000: siteA, 9001: siteA, 9003: siteA, 9009: siteB} {
		meshtest.AwaitResponse(t, unpooled, fmt.Sprint("http://127.0.0.1:", port), "200 [] "+string(want))
	}

	get := func(client *http.Client, url string) func() string {
		return func() string { return strings.TrimPrefix(meshtest.Get(client, url), "200 [] ") }
	}

	m.load = startLoad(t, map[string]func() string{
		"cart": get(pooled, "http://127.0.0.1:9000"),
		"http": get(pooled, "http://127.0.0.1:9001"),
		"grpc": grpcCaller(web, "127.0.0.1:9002"),
		"tcp":  get(unpooled, "http://127.0.0.1:9003"),
	})

	return m
}

func apiUpstream(port string, localPort int) string {
	return fmt.Sprintf("\nupstream \"api\" {\nport = %q\nlocal_port = %d\n}", port, localPort)
}

func (m *move) defineAPI(s site) { m.hosts[s].DefineService("api", m.definitions[s]) }

func (m *move) machinesOf(s site) []*machines.Host {
	mesh := map[site]*meshtest.Mesh{siteA: m.a, siteB: m.b}[s]

	return []*machines.Host{mesh.Servers[0].Machine, m.hosts[s].Machine}
}

// shift sends a percentage of the calls to site b. It checks which sites then get calls.
func (m *move) shift(percent int) {
	m.t.Helper()

	route := fmt.Sprintf(`route "api" { rules = [{ to = [{ weight = %d }, { service = "b:api", weight = %d }] }] }`, 100-percent, percent)
	m.a.MeshctlWait("apply", "-f", m.a.Servers[0].Machine.Write(route, 0o600, "route.hcl"))
	m.load.reset()

	var wanted, unwanted []string

	for s, share := range map[site]int{siteA: 100 - percent, siteB: percent} {
		for _, protocol := range protocols() {
			if result := protocol + " " + string(s); share > 0 {
				wanted = append(wanted, result)
			} else {
				unwanted = append(unwanted, result)
			}
		}
	}

	counts := m.load.await(m.t, fmt.Sprint("calls follow the route at ", percent), wanted...)

	for _, result := range unwanted {
		if counts[result] > 0 {
			m.t.Errorf("at %d%%, the calls are %v", percent, counts)
		}
	}
}

func (m *move) expectNoAlerts() {
	m.t.Helper()

	for _, mesh := range []*meshtest.Mesh{m.a, m.b} {
		for _, alert := range check.Must(mesh.Servers[0].API.Alerts(m.t.Context())).Alerts {
			if alert.Code != "proxy_capacity" && alert.Code != "latency" { // a busy test machine causes these
				m.t.Errorf("alert %s: %s: %s", alert.ID, alert.Summary, alert.Cause)
			}
		}
	}
}

// identify responds with the site, provided that the caller has kept its identity.
func identify(s site) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		// A TCP port's requests have no mesh headers.
		if caller := r.Header.Get("X-Forwarded-Client-Cert"); caller != "" && !strings.Contains(caller, "spiffe://a.test/ns/default/svc/web") {
			http.Error(w, caller, http.StatusForbidden)
			return
		}

		_, _ = io.WriteString(w, string(s))
	}
}

// siteReporter is a gRPC service whose responses name their site.
type siteReporter struct {
	healthpb.UnimplementedHealthServer
	site site
}

func (r siteReporter) Check(ctx context.Context, _ *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	return &healthpb.HealthCheckResponse{Status: healthpb.HealthCheckResponse_SERVING}, grpc.SetHeader(ctx, metadata.Pairs("site", string(r.site)))
}

func serveGRPC(host *meshtest.Host, s site) uint16 {
	const port = 8081

	server, listener := grpc.NewServer(), host.Machine.Listen(fmt.Sprint("127.0.0.1:", port))
	healthpb.RegisterHealthServer(server, siteReporter{site: s})

	go func() { _ = server.Serve(listener) }() // returns when the server is stopped

	host.Machine.T.Cleanup(server.Stop)

	return port
}

func grpcCaller(host *meshtest.Host, address string) func() string {
	conn := check.Must(grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithDisableRetry(),
		grpc.WithContextDialer(func(_ context.Context, address string) (net.Conn, error) { return host.Machine.Dial(address) })))
	host.Machine.T.Cleanup(func() { _ = conn.Close() })

	return func() string {
		ctx, cancel := context.WithTimeout(context.Background(), check.Timeout)
		defer cancel()

		var header metadata.MD
		if _, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Header(&header)); err != nil {
			return err.Error()
		}

		return strings.Join(header.Get("site"), ",")
	}
}

// A load starts calls at a steady rate, whether or not earlier ones have finished. It counts them as "KIND SITE".
type load struct {
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu sync.Mutex
	// recent counts the calls that started after the last reset.
	recent, failures map[string]int
	total            int
	// batch holds the unfinished calls that started after the last awaitCallsInProgress.
	batch *sync.WaitGroup
}

// startLoad starts a load. Each kind of call returns the site that served it, or else its error.
func startLoad(t *testing.T, kinds map[string]func() string) *load {
	t.Helper()

	ctx, cancel := context.WithCancel(t.Context())
	l := &load{cancel: cancel, recent: map[string]int{}, failures: map[string]int{}, batch: new(sync.WaitGroup)}
	t.Cleanup(func() { l.stop() })

	for kind, call := range kinds {
		l.running.Go(func() {
			for ctx.Err() == nil {
				l.running.Go(func() { l.run(kind, call) })
				time.Sleep(40 * time.Millisecond)
			}
		})
	}

	return l
}

func (l *load) run(kind string, call func() string) {
	l.mu.Lock()
	recent, batch := l.recent, l.batch
	batch.Add(1)
	l.mu.Unlock()

	defer batch.Done()

	result := call()

	l.mu.Lock()
	defer l.mu.Unlock()

	l.total++

	if result == string(siteA) || result == string(siteB) {
		recent[kind+" "+result]++
	} else {
		l.failures[fmt.Sprint(kind, " at ", time.Now().Format(time.TimeOnly), " ", result)]++
	}
}

func (l *load) reset() {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.recent = map[string]int{}
}

// await waits until each result has occurred several more times, and returns the counts since the last reset.
func (l *load) await(t *testing.T, what string, results ...string) map[string]int {
	t.Helper()

	const enough = 5

	counts := func() map[string]int {
		l.mu.Lock()
		defer l.mu.Unlock()

		return maps.Clone(l.recent)
	}
	before := counts()

	check.Retry(t, what, func() error {
		now := counts()
		for _, result := range results {
			if now[result] < before[result]+enough {
				return fmt.Errorf("the calls are %v", now)
			}
		}

		return nil
	})

	return counts()
}

// awaitCallsInProgress waits for the calls that have already started, while the load continues.
func (l *load) awaitCallsInProgress() {
	l.mu.Lock()
	batch := l.batch
	l.batch = new(sync.WaitGroup)
	l.mu.Unlock()

	batch.Wait()
}

// stop waits for the calls in progress.
func (l *load) stop() (total int, failures map[string]int) {
	l.cancel()
	l.running.Wait()

	return l.total, l.failures
}
