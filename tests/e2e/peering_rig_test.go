//go:build integration

package e2e_test

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/leakscan"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// peerSite is a mesh with one host for applications, which call those of the other site.
type peerSite struct {
	*cluster
	name, other string
	app         *member
	router      *host
	gateways    []*member
	health      *health.Server
}

const peerServices = `service "web" {
  upstream "api" { local_port = 9190 }
  upstream "%[1]s:api" { local_port = 9191 }
  upstream "%[1]s:greeter" { local_port = 9192 }
  upstream "%[1]s:echo" {
    local_port = 9193
    timeouts   = { connect = "2m" }
  }
  upstream "%[1]s:sink" { local_port = 9194 }
}
service "api" {
  port     = 8080
  protocol = "http"
}
service "greeter" {
  port     = 8081
  protocol = "grpc"
}
service "echo" {
  port     = 8082
  protocol = "tcp"
}
service "sink" {
  port     = 8083
  protocol = "http"
}
`

const (
	peerLocalURL = "http://127.0.0.1:9190/"
	peerURL      = "http://127.0.0.1:9191/"
	peerEcho     = "127.0.0.1:9193"
	// peerWAN is the router of site a, between the two namespaces.
	peerWAN = "198.18.0.1"
)

func newPeerSite(t *testing.T, n *network, name, other string) *peerSite {
	t.Helper()
	s := &peerSite{cluster: n.cluster(t, "srv-"+name, name+".example.com"), name: name, other: other, health: health.NewServer()}
	s.app = s.join("app-"+name, "web,api,greeter,echo,sink")
	s.app.nginx(8080, name)
	server, l := grpc.NewServer(), s.app.Listen("127.0.0.1:8081")
	healthpb.RegisterHealthServer(server, s.health)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	serveEcho(s.app.Listen("127.0.0.1:8082"))
	s.app.define("all.hcl", fmt.Sprintf(peerServices, other))
	return s
}

// newPeerSites returns two paired sites with the same addresses, each behind a router with NAT. Only a has inbound ports. wire gives
// both routers their interface "wan".
func newPeerSites(t *testing.T, gatewaysOfA int, wire func(a, b *host)) (a, b *peerSite) {
	t.Helper()
	a, b = newPeerSite(t, newNetwork(t), "a", "b"), newPeerSite(t, newNetwork(t), "b", "a")
	a.router, b.router = a.net.host(t, "router"), b.net.host(t, "router")
	wire(a.router, b.router)
	forwards := fmt.Sprintf("iifname wan tcp dport 7400 dnat to %s; iifname wan tcp dport 9443 dnat to %s;", a.server.Address, a.app.Address)
	for i := range gatewaysOfA {
		g := a.addGateway(fmt.Sprintf("wan_address = \"%s:%d\"", peerWAN, 8444+i))
		forwards += fmt.Sprintf("iifname wan tcp dport %d dnat to %s:7444;", 8444+i, g.Address)
	}
	b.addGateway("")
	a.route(peerWAN, forwards)
	b.route("198.18.0.2", "iifname wan drop;")
	if a.app.Address != b.app.Address {
		t.Fatalf("the sites have the addresses %s and %s", a.app.Address, b.app.Address)
	}
	a.pair(b, "--advertise", peerWAN+":7400")
	return a, b
}

func peerCable(a, b *host) {
	machines.IP(a.T, "link", "add", "wan", "netns", a.Namespace, "type", "veth", "peer", "name", "wan", "netns", b.Namespace)
}

func peerLongCable(a, b *host) { machines.LongCable(a.Host, b.Host, "wan", 20*time.Millisecond) }

func (s *peerSite) addGateway(settings string) *member {
	g := s.join(fmt.Sprint("gw-", s.name, len(s.gateways)), "mesh-gateway")
	g.define("gateway.hcl", "service \"mesh-gateway\" {\n mesh_gateway {\n"+settings+"\n}\n}\n")
	s.gateways = append(s.gateways, g)
	return g
}

func (s *peerSite) route(address, inbound string) {
	s.onRouter("ip addr add " + address + "/24 dev wan && ip link set wan up && echo 1 > /proc/sys/net/ipv4/ip_forward && nft -f " + s.router.Write(`table ip site {
chain inbound { type nat hook prerouting priority -100; `+inbound+` }
chain outbound { type nat hook postrouting priority 100; oifname wan masquerade; }
chain cut { type filter hook forward priority 0; }
}
`, 0o644, "rules.nft"))
	for _, h := range s.net.hosts {
		if h != s.router {
			machines.IP(s.t, "-n", h.Namespace, "route", "add", "198.18.0.0/24", "via", s.router.Address)
		}
	}
}

func (s *peerSite) onRouter(script string) {
	s.t.Helper()
	if r := s.router.Run("sh", "-c", script); r.Code != 0 {
		s.t.Fatalf("%s: %s", script, r.Stderr)
	}
}

func (s *peerSite) pair(with *peerSite, flags ...string) {
	s.t.Helper()
	token := s.meshctl(0, append([]string{"peer", "token", s.other}, flags...)...).Stdout
	for _, n := range []*network{s.net, with.net} {
		n.secrets = append(n.secrets, leakscan.Secret{Name: "a peering token", Value: []byte(token)})
	}
	file := with.server.Write("\ufeff"+token[:60]+"\r\n"+token[60:], 0o600, "peer.txt") // as it comes by mail
	with.meshctl(0, "peer", "join", s.name, "--token-file", file)
	_ = os.Remove(file)
	s.shows("connected", "peers")
	with.shows("connected", "peers")
}

func (s *peerSite) apply(format string, args ...any) {
	s.t.Helper()
	s.meshctl(0, "apply", "-f", s.server.Write(fmt.Sprintf(format, args...), 0o644, "change.hcl"))
}

func (s *peerSite) export() {
	s.t.Helper()
	var all strings.Builder
	for _, name := range []string{"api", "greeter", "echo", "sink"} {
		fmt.Fprintf(&all, "export %q { to = [%q] }\n", name, s.other)
	}
	s.apply("%s", all.String())
}

// peerOpen lets web of each site call all of the other.
func peerOpen(sites ...*peerSite) {
	for _, s := range sites {
		s.export()
		s.meshctl(0, "intention", "allow", s.other+":web", "*")
	}
	for _, s := range sites {
		s.gets(peerURL, "instance="+s.other)
	}
}

// shows waits until the output of meshctl matches.
func (s *peerSite) shows(pattern string, args ...string) {
	s.t.Helper()
	check.Within(s.t, check.Timeout, fmt.Sprintf("meshctl %v at %s shows %s", args, s.name, pattern), func() string {
		if out := s.meshctl(0, args...).Stdout; !regexp.MustCompile(pattern).MatchString(out) {
			return "it shows " + out
		}
		return ""
	})
}

// gets waits until the answer to web's request has a text.
func (s *peerSite) gets(url, want string) time.Duration {
	s.t.Helper()
	return check.Within(s.t, check.Timeout, "web at "+s.name+" gets "+want, func() string {
		if got := peerFetch(s.app.host, url); !strings.Contains(got, want) {
			<-time.After(40 * time.Millisecond)
			return got
		}
		return ""
	})
}

func peerClient(h *host) *http.Client {
	return &http.Client{Timeout: 2 * time.Minute, Transport: &http.Transport{
		DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
		DialContext: func(_ context.Context, _, address string) (net.Conn, error) { return h.Dial(address) },
	}}
}

func peerFetch(h *host, url string) string {
	resp, err := peerClient(h).Get(url)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close() //nolint:errcheck // the test's
	body, _ := io.ReadAll(resp.Body)
	return fmt.Sprintln(resp.Status, resp.Header) + string(body)
}

// peerMetric adds up the series of a host's proxy that match.
func peerMetric(m *member, pattern string) (sum float64) {
	for _, match := range regexp.MustCompile(`(?m)^`+pattern+`.* (\S+)$`).FindAllStringSubmatch(peerFetch(m.host, "http://127.0.0.1:7491/metrics"), -1) {
		sum += caMust(strconv.ParseFloat(match[1], 64))
	}
	return sum
}

// echoes makes a TCP session to the other site, and closes its own half first.
func (s *peerSite) echoes() error {
	conn, err := s.app.Dial(peerEcho)
	tcp, ok := conn.(*net.TCPConn)
	if !ok {
		return err
	}
	defer conn.Close() //nolint:errcheck // the test's
	_ = conn.SetDeadline(time.Now().Add(check.Timeout))
	sent := strings.Repeat("across ", 5000)
	_, _ = io.WriteString(conn, sent) // reading tells why it failed
	_ = tcp.CloseWrite()
	got, err := io.ReadAll(conn)
	if err == nil && string(got) != sent {
		err = fmt.Errorf("%d bytes came back of %d", len(got), len(sent))
	}
	return err
}

// calls makes new connections of each protocol to the other site.
func (s *peerSite) calls() {
	s.t.Helper()
	s.gets(peerURL, "URI=spiffe://"+s.name+".example.com/ns/default/svc/web")
	check.Within(s.t, check.Timeout, "gRPC and TCP pass", func() string {
		if err := cmp.Or(s.checks(), s.echoes()); err != nil {
			return err.Error()
		}
		return ""
	})
}

func (s *peerSite) checks() error {
	_, err := healthpb.NewHealthClient(s.app.grpc(s.t, "127.0.0.1:9192")).Check(s.t.Context(), &healthpb.HealthCheckRequest{})
	return err
}
