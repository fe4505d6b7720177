//go:build integration

package e2e_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/net/websocket"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
)

const exportFront = `
service "front" {
  upstream "web" { local_port = 9101 }
  upstream "rpc" { local_socket = %q }
  upstream "db" { local_port = 9103 }
}
`

// TestIngressExport runs nginx and HAProxy on what meshctl writes for them.
func TestIngressExport(t *testing.T) {
	t.Parallel()
	checkReverseProxies(t, "")
}

// TestRealTraefik also runs Traefik, on the file in its guide.
func TestRealTraefik(t *testing.T) {
	t.Parallel()

	traefik, err := nomadrig.Program("traefik")
	check.NoError(t, err)
	checkReverseProxies(t, traefik)
}

// checkReverseProxies calls the mesh through nginx and HAProxy, and through Traefik if its path is given.
func checkReverseProxies(t *testing.T, traefik string) {
	t.Helper()

	cert := acmeSelfSigned(t, filepath.Join(acmeOutside(t), "site.pem"), "DNS:*.example.com")
	c := newCluster(t)
	m := c.join("vm", "front,web,rpc,db")
	healthy := exportApplications(t, m)
	m.define("front.hcl", fmt.Sprintf(exportFront, m.Path("rpc.sock")))
	export := func(code int, args ...string) string {
		r := m.Run("meshctl", append([]string{"ingress", "export", "--agent-socket", m.Path("agent.sock")}, args...)...)
		if r.Code != code || code != 0 && r.Stdout != "" {
			t.Fatalf("%q: exit %d, want %d\n%s%s", args, r.Code, code, r.Stdout, r.Stderr)
		}
		return r.Stdout
	}
	m.answers("200", "http://127.0.0.1:9101/")
	check.Within(t, check.Timeout, "all protocols are known", func() string {
		if out := export(0, "haproxy", "front"); !strings.Contains(out, "proto h2") || !strings.Contains(out, "mode tcp") {
			return out
		}
		return ""
	})
	export(4, "nginx", "frnot")
	export(2, "apache", "front")
	for _, host := range []string{"a.test=wbe", "a.test=db", "a.test=rpc", "a.test", "a.test; }=web"} {
		export(2, "nginx", "front", "--host", host)
	}
	sites := []string{"front", "--cert", cert, "--host", "*.example.com=web", "--host", "rpc.example.com=rpc", "--listen"}
	nginx := m.Write("daemon off; user root; pid nginx.pid; events {} http { access_log off;\n"+
		export(0, append(append([]string{"nginx"}, sites...), "8441")...)+"}", 0o600, "nginx.conf")
	const tcpFrontend = "\nfrontend db\n  bind :8444\n  timeout client 1m\n  default_backend mesh_default_front_default_db_main\n"
	haproxy := m.Write(export(0, append(append([]string{"haproxy"}, sites...), m.Address+":8442")...)+tcpFrontend, 0o600, "haproxy.cfg")
	programs := map[string][]string{
		"8441": {"/usr/sbin/nginx", "-c", nginx, "-p", m.Dir, "-e", "stderr"},
		"8442": {"/usr/sbin/haproxy", "-dW", "-n", "100", "-f", haproxy}, // a warning ends it
	}
	if traefik != "" {
		page, _ := os.ReadFile("../../docs/guide/traefik.md")
		_, file, _ := strings.Cut(string(page), "```text\n")
		file, _, _ = strings.Cut(strings.ReplaceAll(file, "/etc/ssl/shop.pem", cert), "```")
		m.define("more.hcl", "service \"front\" {\n  id = \"more\"\n  upstream \"rpc\" { local_port = 9102 }\n}\n")
		m.answers("415", "--http2-prior-knowledge", "-d", "", "http://127.0.0.1:9102/")
		programs["8443"] = []string{
			traefik, "--global.checknewversion=false", "--entrypoints.websecure.address=:8443", "--providers.file.filename=" + m.Write(file, 0o600, "mesh.yml"),
		}
	}
	for port, command := range programs {
		m.Start("edge-"+port, command[0], command[1:]...)
		exportCheck(t, c.server, m.Address+":"+port, cert, healthy)
		t.Logf("%s carries HTTP/1.1, HTTP/2, WebSocket and gRPC", filepath.Base(command[0]))
	}

	c.server.answers("200", "http://"+m.Address+":8444/")
	if _, _, from := c.server.curl("http://" + m.Address + ":8444/"); !strings.HasPrefix(from, m.Address+":") {
		t.Errorf("a visitor of HAProxy's TCP backend came from %q, want %s", from, m.Address)
	}
}

func exportApplications(t *testing.T, m *member) *health.Server {
	t.Helper()
	web, rpc, healthy := http.NewServeMux(), grpc.NewServer(), health.NewServer()
	web.Handle("/socket", websocket.Handler(func(conn *websocket.Conn) { _, _ = conn.Write([]byte("greeting")) }))
	web.HandleFunc("/client", func(w http.ResponseWriter, r *http.Request) { _, _ = w.Write([]byte("from " + r.RemoteAddr)) })
	web.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		head, _ := httputil.DumpRequest(r, false)
		_, _ = w.Write(head)
	})
	healthpb.RegisterHealthServer(rpc, healthy)
	t.Cleanup(rpc.Stop)
	forWeb, forRPC := m.Listen("127.0.0.1:8080"), m.Listen("127.0.0.1:8081")
	go func() { _ = http.Serve(forWeb, web) }()
	go func() { _ = rpc.Serve(forRPC) }()

	forDB := m.Listen("127.0.0.1:8082")
	reportClient := func(w http.ResponseWriter, r *http.Request) { _, _ = fmt.Fprint(w, r.RemoteAddr) }
	go func() { _ = http.Serve(forDB, http.HandlerFunc(reportClient)) }()

	for i, s := range [][2]string{{"web", "http"}, {"rpc", "grpc"}, {"db", "tcp"}} {
		m.define(s[0]+".hcl", fmt.Sprintf("service %q {\n  port \"main\" {\n    port = %d\n    protocol = %q\n  }\n}\n", s[0], 8080+i, s[1]))
		m.cluster.meshctl(0, "intention", "allow", "front", s[0])
	}
	return healthy
}

func exportCheck(t *testing.T, from *host, address, cert string, healthy *health.Server) {
	t.Helper()
	to := []string{"--cacert", cert, "--connect-to", "::" + address}
	from.answers("200", append(to, "https://shop.example.com/")...)
	for _, version := range []string{"--http1.1", "--http2"} {
		_, _, head := from.curl(append(to, version, "-H", "X-Forwarded-For: forged", "-H", "X_Forwarded_For: forged", "-H", "Forwarded: for=forged",
			"-H", "Baggage: a=forged", "-H", "Mesh-Route: web=forged", "https://shop.example.com/")...)
		for _, want := range []string{"Host: shop.example.com", "X-Forwarded-For: " + from.Address + ",", "X-Forwarded-Proto: https", "/svc/front"} {
			if !strings.Contains(head, want) || strings.Contains(head, "forged") {
				t.Errorf("%s %s: want %q and nothing forged:\n%s", address, version, want, head)
			}
		}
	}
	for _, header := range []string{"Accept: */*", "Mesh-Client: 127.0.0.1", "Mesh-Client;", "Connection: mesh-client", "Connection: upgrade, mesh-client"} {
		_, _, client := from.curl(append(to, "--http1.1", "-H", header, "https://shop.example.com/client")...)
		if !strings.HasPrefix(client, "from ") || strings.HasPrefix(client, "from 127.") {
			t.Errorf("%s with %q: got %q, want a client that isn't localhost", address, header, client)
		}
	}
	r := from.Run("curl", append(to, "-si", "--max-time", "10", "--http1.1", "-H", "Connection: Upgrade", "-H", "Upgrade: websocket", "-H", "Origin: https://shop.example.com",
		"-H", "Sec-WebSocket-Version: 13", "-H", "Sec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==", "https://shop.example.com/socket")...)
	if !strings.HasPrefix(r.Stdout, "HTTP/1.1 101") || !strings.Contains(r.Stdout, "greeting") {
		t.Errorf("%s, WebSocket: %q", address, r.Stdout)
	}
	trust, err := credentials.NewClientTLSFromFile(cert, "")
	if err != nil {
		t.Fatal(err)
	}
	conn, err := grpc.NewClient("passthrough:///rpc.example.com:443", grpc.WithTransportCredentials(trust),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return from.Dial(address) }))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	watchHealth(t, conn, healthy, address)
}
