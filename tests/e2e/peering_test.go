//go:build integration

package e2e_test

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// TestPeeringCalls follows a peering from its token to its removal.
func TestPeeringCalls(t *testing.T) {
	t.Parallel()
	a, b := newPeerSites(t, 2, peerCable)
	both := []*peerSite{a, b}
	for i, s := range both {
		s.gets(peerURL, "does not export api")
		both[1-i].export()
		both[1-i].meshctl(0, "intention", "allow", "*", "api")
		s.gets(peerURL, "the intentions in peer")
		if grpcErr, tcpErr := s.checks(), s.echoes(); status.Code(grpcErr) != codes.PermissionDenied || tcpErr == nil {
			t.Errorf("without an intention: gRPC %v, TCP %v", grpcErr, tcpErr)
		}
		s.meshctl(3, "explain", "web", s.other+":api")
	}
	peerOpen(a, b)
	for i, s := range both {
		s.calls()
		watchHealth(t, s.app.grpc(t, "127.0.0.1:9192"), both[1-i].health, "across")
		s.meshctl(0, "explain", "web", s.other+":api")
		s.meshctl(0, "explain", s.other+":web", "api")
		s.shows(s.other+`:api +default:http +1 +1`, "services")
	}
	t.Logf("HTTP, gRPC and TCP were denied and then allowed, both ways\n%s", a.meshctl(0, "peers").Stdout)
	a.meshctl(0, "intention", "allow", "b:web", "api", "--http", "GET /")
	a.shows(`b:web +api`, "intention", "list", "--src", "b:web")
	b.gets(peerURL+"admin", "403")
	a.shows(`b:web +api`, "denials", "--src", "b:web")

	peerFailover(t, a)
	peerGateways(t, a, b)

	a.daemon.Kill()
	for _, m := range []*member{a.app, a.gateways[0]} {
		m.agent.Stop()
		m.proxy.Kill()
		m.startAgent()
		m.startProxy()
	}
	b.daemon.Kill()
	b.startServer()
	b.shows(`a:api .*unreachable`, "peer", "services")
	a.calls()
	b.calls()
	t.Log("calls pass both ways without the server of a, after restarts of its hosts and of the server of b")
	a.startServer()
	b.shows("connected", "peers")

	sessions := []net.Conn{caMust(a.app.Dial(peerEcho)), caMust(b.app.Dial(peerEcho))}
	if err := cmp.Or(caPing(sessions[0]), caPing(sessions[1])); err != nil {
		t.Fatal(err)
	}
	a.meshctl(0, "snapshot", "save", a.server.Path("paired.snap"))
	began := time.Now()
	a.meshctl(0, "peer", "remove", "b")
	for i, s := range both {
		s.gets(peerURL, "has no peering with")
		_ = sessions[i].SetDeadline(time.Now().Add(check.Timeout))
		if _, err := sessions[i].Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("the session from %s after the removal: %v", s.name, err)
		}
	}
	t.Logf("peer remove ended calls and sessions on both sides in %s", time.Since(began))
	b.shows("ended", "peers")
	a.shows(`web +b:api +GET / +403`, "denials") // and not the local api
	a.shows(`web +spiffe://b.example.com/ns/default/svc/api `, "flows")
	a.meshctl(0, "snapshot", "restore", a.server.Path("paired.snap"), "--yes")
	a.meshctl(4, "get", "peer", "b")
	a.pair(b, "--advertise", peerWAN+":7400")
	a.calls()
	b.calls()
}

func peerFailover(t *testing.T, a *peerSite) {
	t.Helper()
	a.apply("service_policy \"api\" {\n peer_failover { peers = [\"b\"] }\n}\n")
	a.meshctl(0, "intention", "allow", "web", "api", "--wait")
	load := a.app.stream(peerLocalURL, 50)
	defer load.stop()
	if got := counts(load.more(t, 30)); got["b"] != 0 {
		t.Errorf("with a healthy local instance: %v", got)
	}
	killed := time.Now()
	a.app.server(8080).Kill(syscall.SIGKILL)
	dead := time.Now()
	a.shows(`web +b:api +[1-9]`, "top", "--edges", "--once", "--interval", "1s")
	first := time.Hour
	for _, r := range load.between(killed, time.Now()) {
		if r.instance == "b" {
			first = min(first, r.sent.Add(r.took).Sub(killed))
		}
	}
	a.meshctl(0, "explain", "web", "api")
	a.app.nginx(8080, "a")
	started := time.Now()
	check.Within(t, check.Timeout, "all traffic is back", func() string {
		if got := counts(load.more(t, 50)); got["b"] != 0 {
			return fmt.Sprint(got)
		}
		return ""
	})
	var back time.Duration
	replies := load.between(dead, time.Now())
	for _, r := range replies {
		if r.instance == "b" {
			back = max(back, r.sent.Sub(started))
		}
	}
	lost(t, "failover and return", replies)
	t.Logf("the peer answered %s after the last local instance died; all traffic was back %s after it; answers: %v", first, back, counts(replies))
	check.Target(t, "the failover", first, time.Second)
	check.Target(t, "the failback", back, 10*time.Second)
	if first == time.Hour || peerMetric(a.app, `mesh_requests_total.*destination="spiffe://b.example.com/`) == 0 {
		t.Error("want responses from the peer, and the peer's requests in series of their own")
	}
}

// peerGateways leaves the second gateway of a dead.
func peerGateways(t *testing.T, a, b *peerSite) {
	t.Helper()
	sessions := func() {
		for range 20 {
			if err := cmp.Or(a.echoes(), b.echoes()); err != nil {
				t.Fatal(err)
			}
		}
	}
	sessions()
	for _, g := range a.gateways {
		in, out := peerMetric(g, `mesh_peer_connections_total.*inbound.*carried`), peerMetric(g, `mesh_peer_connections_total.*outbound.*carried`)
		if t.Logf("%s carried %v connections in and %v out", g.Name, in, out); in == 0 || out == 0 {
			t.Error("the gateways don't share the load")
		}
	}
	began, loads := time.Now(), []*stream{a.app.stream(peerURL, 30), b.app.stream(peerURL, 30)}
	a.meshctl(0, "drain", a.gateways[0].Name)
	check.Within(t, check.Timeout, "a drained gateway carries nothing", func() string {
		loads[0].more(t, 10)
		if n := peerMetric(a.gateways[0], `mesh_peer_(?:open_connections|gateways)`); n > 0 {
			return fmt.Sprint(n)
		}
		return ""
	})
	a.meshctl(0, "undrain", a.gateways[0].Name)
	check.Within(t, check.Timeout, "it has links again", func() string {
		if loads[0].more(t, 10); peerMetric(a.gateways[0], `mesh_peer_gateways`) == 0 {
			return "none"
		}
		return ""
	})
	only := b.gateways[0]
	kept := []net.Conn{check.Must(a.app.Dial(peerEcho)), check.Must(b.app.Dial(peerEcho))}
	for _, session := range kept {
		exchange(t, session, "before the restart")
	}
	only.proxy.Signal(syscall.SIGUSR2)
	check.Eventually(t, "the old proxy drains", func() bool { return strings.Contains(readFile(t, only.proxy.Log), "msg=draining") })
	loads[0].more(t, 30)
	for _, session := range kept {
		exchange(t, session, "through the old process")
		check.NoError(t, session.Close())
	}
	t.Logf("the only gateway of b handed over to a new proxy in %s", check.Within(t, check.Timeout, "the old proxy has nothing left to carry", func() string {
		if !regexp.MustCompile(`msg=drained open=\d+ cut=0`).MatchString(readFile(t, only.proxy.Log)) {
			return "the proxy says: " + tail(only.proxy.Log, 3)
		}
		return ""
	}))
	for _, l := range loads {
		l.stop()
		<-l.done
		lost(t, "drain and restart of gateways", l.between(began, time.Now()))
	}
	for _, g := range slices.Concat(a.gateways, b.gateways) {
		t.Logf("%s had no link for %v connections", g.Name, peerMetric(g, `mesh_peer_connections_total.*no-link`))
	}
	a.gateways[1].proxy.Kill()
	sessions()
}

// TestPeeringLinkCut: the link drops everything for a while, and then flaps, while the catalog changes.
func TestPeeringLinkCut(t *testing.T) {
	t.Parallel()
	const services = 150 // more than a transaction holds
	a, b := newPeerSites(t, 1, peerCable)

	// Without a connect timeout, new calls wait for the link.
	const failFast = "{\nlocal_port = 9191\ntimeouts = { connect = \"1s\" }\n}"
	b.app.define("all.hcl", strings.Replace(fmt.Sprintf(peerServices, b.other), "{ local_port = 9191 }", failFast, 1))

	b.gets(peerURL, "does not export")
	if out := b.app.Run("meshctl", "check", "--local", "--agent-socket", b.app.Path("agent.sock")).Stdout; !strings.Contains(out, "explain web a:api") {
		t.Errorf("a denied upstream is named without its peer:\n%s", out)
	}
	peerOpen(a, b)
	b.meshctl(0, "intention", "allow", "web", "api", "--wait")
	api := caMust(client.New(client.Config{Address: b.admin()}))
	imported := func() int { return len(caMust(api.Imports(t.Context())).Items) }
	revision := func() uint64 { return caMust(api.Status(t.Context())).Position.Revision }
	link := func(rule string, d time.Duration) {
		a.onRouter("nft " + rule)
		<-time.After(d) // the length of the fault
	}
	const cut, heal = "add rule ip site cut drop", "flush chain ip site cut"
	outage, flaps := 14*time.Second, 2
	if check.Full() {
		outage, flaps = time.Minute, 10
	}
	began, local := time.Now(), b.app.stream(peerLocalURL, 10)
	dials, writes := peerMetric(b.gateways[0], "mesh_peer_dials_total"), revision()
	session := caMust(b.app.Dial(peerEcho))
	t.Cleanup(func() { _ = session.Close() })
	check.NoError(t, caPing(session))

	link(cut, 0)
	var more strings.Builder
	for i := range services {
		fmt.Fprintf(&more, "service \"s%d\" {}\nexport \"s%[1]d\" { to = [\"b\"] }\n", i)
	}
	a.apply("%s", more.String())
	link(cut, outage)
	b.shows("unreachable", "peers")
	// A call on a pooled connection waits for the network, so the client needs a timeout.
	check.Eventually(t, "calls over the cut link are refused", func() bool {
		_, headers, _ := b.app.curl("--max-time", "5", peerURL)
		return headers["mesh-error"] == "connect-failed"
	})
	b.gets(peerURL, "behind a mesh gateway")
	waiting := make(chan error, 1)
	go func() { waiting <- b.echoes() }() // its upstream has a long connect timeout
	b.shows("no connection to peer mesh a", "peers", "-o", "json")
	if check.Full() {
		if out := b.meshctl(3, "alerts").Stdout; !strings.Contains(out, "no connection to peer mesh a") {
			t.Errorf("no alert tells of the link:\n%s", out)
		}
	}
	for range flaps {
		link(heal, 700*time.Millisecond)
		link(cut, 1300*time.Millisecond)
		if n := imported(); n != 4 && n != 4+services {
			t.Errorf("%d services of the peer are known, want 4 or %d", n, 4+services)
		}
	}
	dials, writes = peerMetric(b.gateways[0], "mesh_peer_dials_total")-dials, revision()-writes
	seconds := time.Since(began).Seconds()
	link(heal, 0)
	back := b.gets(peerURL, "instance=a") + a.gets(peerURL, "instance=b")
	b.shows(fmt.Sprintf(`connected .* %d `, 4+services), "peers")
	if err := caPing(session); err != nil {
		t.Errorf("a session from before the outage: %v", err)
	}
	if err := <-waiting; err != nil {
		t.Errorf("a session that started during the outage: %v", err)
	}
	lost(t, "local calls", local.between(began, time.Now()))
	t.Logf("in %.0f s of cut and flapping: %v dials of the gateway, %d writes of the server; calls passed %s after it", seconds, dials, writes, back)
	if dials > 3*seconds || float64(writes) > 2*seconds {
		t.Error("that is a storm")
	}
}

// TestPeeringRotation replaces the roots of both sides at once, under load.
func TestPeeringRotation(t *testing.T) {
	t.Parallel()
	a, b := newPeerSites(t, 1, peerCable)
	peerOpen(a, b)
	began, loads := time.Now(), []*stream{a.app.stream(peerURL, 20), b.app.stream(peerURL, 20)}
	var sessions []net.Conn
	for _, s := range []*peerSite{a, b} {
		sessions = append(sessions, caMust(s.app.Dial(peerEcho)))
		api := caMust(client.New(client.Config{Address: s.admin()}))
		caMust(api.RotateCA(t.Context(), client.CARotateRequest{NoCrossSign: s == a, Hold: new(catalog.Duration(0))}))
		s.shows("waiting for peer "+s.other, "ca", "status")
	}
	for i, s := range []*peerSite{a, b} {
		s.shows(`"phase": "done"`, "ca", "status", "-o", "json")
		loads[i].more(t, 20)
		s.calls()
	}
	for _, session := range sessions {
		if err := caPing(session); err != nil {
			t.Errorf("a session from before the rotation: %v", err)
		}
		_ = session.Close()
	}
	replies := slices.Concat(loads[0].between(began, time.Now()), loads[1].between(began, time.Now()))
	lost(t, "rotation", replies)
	t.Logf("both roots were replaced in %s; answers: %v", time.Since(began), counts(replies))
}

// TestPeeringDirect: hosts that reach each other need no gateway, and take one when they no longer do.
func TestPeeringDirect(t *testing.T) {
	t.Parallel()
	n := newNetwork(t)
	a, b := newPeerSite(t, n, "a", "b"), newPeerSite(t, n, "b", "a")
	a.pair(b)
	a.shows("no healthy instance of mesh-gateway", "peers")
	a.apply(`peer "b" { direct = ["10.77.0.0/24"] }`)
	b.apply(`peer "a" { direct = ["10.77.0.0/24"] }`)
	peerOpen(a, b)
	b.calls()
	peerByName(t, a, b)
	g := a.addGateway(`wan_address = "10.77.0.14:7444"`)
	b.addGateway("")
	b.shows("1 local, 1 remote", "peers")
	if a.calls(); peerMetric(g, "mesh_peer_connections_total") != 0 {
		t.Error("a gateway was used without need")
	}
	n.Cut(t, []*machines.Host{a.app.Host}, []*machines.Host{b.app.Host})
	if err := a.echoes(); err != nil {
		t.Errorf("through the gateways: %v", err)
	}
	n.Heal(t)

	peerDegraded(t, a)

	// Neither of these can rely on the caller's side.
	session := caMust(b.app.Dial(peerEcho))
	b.app.agent.Kill()
	a.meshctl(0, "delete", "export", "api")
	b.gets(peerURL, "403")
	if err := caPing(session); err != nil {
		t.Fatal(err)
	}
	b.meshctl(0, "ca", "revoke", "node", b.app.Name)
	t.Logf("a host that b has revoked was cut off by a in %s", check.Within(t, check.Timeout, "its sessions end", func() string {
		if caPing(session) == nil || b.echoes() == nil {
			return "they work"
		}
		return ""
	}))
}

// peerDegraded: the peer gets a part of the traffic while local instances are too few, and most of it while they are slow.
func peerDegraded(t *testing.T, a *peerSite) {
	t.Helper()
	var delay atomic.Int64
	a.app.server(8080).Kill(syscall.SIGKILL)
	check.Within(t, check.Timeout, "nginx has ended", func() string { return a.app.Run("ss", "-Hltn", "sport", "8080").Stdout })
	app := &httptest.Server{Listener: a.app.Listen("127.0.0.1:8080"), Config: &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		<-time.After(time.Duration(delay.Load()))
		_, _ = io.WriteString(w, "instance=a uri=/")
	})}}
	app.Start()
	a.meshctl(0, "intention", "allow", "web", "api", "--wait")
	a.gets(peerLocalURL, "instance=a")
	began, load := time.Now(), a.app.stream(peerLocalURL, 50)
	defer load.stop()
	across := func(what string, low, high int) {
		t.Logf("%s after %s", what, check.Within(t, check.Timeout, what, func() string {
			if got := counts(load.more(t, 50)); got["b"] < low || got["b"] > high {
				return fmt.Sprint(got)
			}
			return ""
		}))
	}
	const policy = "service_policy \"api\" { peer_failover = { peers = [\"missing\", \"b\"], %s } }"
	a.apply(policy, "min_healthy = 2")
	across("too few: half goes across", 18, 32)
	delay.Store(int64(time.Second))
	a.apply(policy, `max_latency = "700ms"`)
	across("slow: most goes across", 40, 100)
	delay.Store(0)
	across("fast again: all is back", 0, 0)
	lost(t, "degraded", load.between(began, time.Now()))
}

// TestPeeringUpload compares one upload through proxies and gateways with one over plain TLS, at a round trip of 40 ms.
func TestPeeringUpload(t *testing.T) {
	t.Parallel()
	a, b := newPeerSites(t, 1, peerLongCable)
	count := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		n, _ := io.Copy(io.Discard, r.Body)
		w.Header().Set("Got", fmt.Sprint(n))
	})
	plain := &httptest.Server{Listener: a.app.Listen("127.0.0.1:8083"), Config: &http.Server{Handler: count}}
	secure := &httptest.Server{Listener: a.app.Listen(a.app.Address + ":9443"), Config: &http.Server{Handler: count}}
	plain.Start()
	secure.StartTLS()
	peerOpen(a, b)
	urls := []string{"https://" + peerWAN + ":9443/", "http://127.0.0.1:9194/"}
	b.gets(urls[1], "200 OK")
	body, rounds := make([]byte, 4<<20), 1
	if check.Full() {
		body, rounds = make([]byte, 96<<20), 3
	}
	var rates [2][]float64
	for i := range 2 * rounds {
		began := time.Now()
		resp, err := peerClient(b.app.host).Post(urls[i%2], "", bytes.NewReader(body))
		if err != nil || resp.Header.Get("Got") != fmt.Sprint(len(body)) {
			t.Fatalf("%s: %v, %v", urls[i%2], resp, err)
		}
		_ = resp.Body.Close()
		rates[i%2] = append(rates[i%2], float64(len(body))/1e6/time.Since(began).Seconds())
		slices.Sort(rates[i%2])
	}
	roundTrip := 1000 * peerMetric(b.gateways[0], "mesh_peer_round_trip_seconds")
	t.Logf("%d MiB at %.0f ms: TLS %.1f MB/s, mesh %.1f MB/s; medians %.2f ×", len(body)>>20, roundTrip, rates[0], rates[1], rates[1][rounds/2]/rates[0][rounds/2])
	t.Logf("the gateway has sent again: %s", strings.Fields(b.gateways[0].Run("nstat", "-asz", "TcpRetransSegs").Stdout))
	if roundTrip < 39 {
		t.Error("the wire does not delay")
	}
}
