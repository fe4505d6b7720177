//go:build integration

package e2e_test

import (
	"bufio"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const (
	egressPublic = "203.0.113.10"
	egressProxy  = "127.0.0.1:3128"
)

// egressWorld stands in for the internet: a name server, and a web server that tells what it got.
type egressWorld struct {
	*host
	roots  string
	names  sync.Map     // first label → address; others have egressPublic
	asked  sync.Map     // names, and their first labels
	dialed atomic.Int32 // connections to addresses that must get none
}

func newEgressWorld(t *testing.T, c *cluster) *egressWorld {
	t.Helper()
	w := &egressWorld{host: c.net.host(t, "world")}
	machines.IP(t, "-n", w.Namespace, "addr", "add", egressPublic+"/32", "dev", "lo")
	for port, start := range map[string]func(*httptest.Server){"80": (*httptest.Server).Start, "443": (*httptest.Server).StartTLS} {
		s := &httptest.Server{Listener: w.Listen(egressPublic + ":" + port), EnableHTTP2: true, Config: &http.Server{ReadHeaderTimeout: time.Minute, ErrorLog: slog.NewLogLogger(slog.DiscardHandler, 0)}}
		s.Config.Handler = http.HandlerFunc(func(out http.ResponseWriter, r *http.Request) {
			from, _, _ := net.SplitHostPort(r.RemoteAddr)
			r.Header.Del("User-Agent")
			r.Header.Del("Accept")
			_, _ = fmt.Fprintf(out, "%s port %s from %s %v\n", r.Host, port, from, r.Header)
		})
		if start(s); s.TLS != nil {
			w.roots = w.Write(string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw})), 0o644, "roots.pem")
		}
	}
	egressAccept(w.Listen(egressPublic+":25"), func(conn net.Conn) {
		_, _ = io.Copy(conn, io.MultiReader(strings.NewReader("220 ready\n"), conn))
	})
	w.trap(w.host, w.Address)
	var socket net.PacketConn
	var err error
	if w.Inside(func() { socket, err = new(net.ListenConfig).ListenPacket(t.Context(), "udp", w.Address+":53") }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = socket.Close() })
	go w.answer(socket)
	return w
}

func egressAccept(l net.Listener, serve func(net.Conn)) {
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go func() { serve(conn); _ = conn.Close() }()
		}
	}()
}

func (w *egressWorld) trap(h *host, address string) {
	for _, port := range []string{":80", ":443"} {
		egressAccept(h.Listen(address+port), func(net.Conn) { w.dialed.Add(1) })
	}
}

func (w *egressWorld) answer(socket net.PacketConn) {
	buf := make([]byte, 1500)
	for n, from, err := socket.ReadFrom(buf); err == nil; n, from, err = socket.ReadFrom(buf) {
		var m dnsmessage.Message
		if m.Unpack(buf[:n]) != nil || len(m.Questions) != 1 {
			continue
		}
		q := m.Questions[0]
		label, _, _ := strings.Cut(q.Name.String(), ".")
		w.asked.Store(label, true)
		w.asked.Store(q.Name.String(), true)
		if address, _ := w.names.LoadOrStore(label, egressPublic); q.Type == dnsmessage.TypeA {
			m.Answers = []dnsmessage.Resource{{
				Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}, Body: &dnsmessage.AResource{A: netip.MustParseAddr(fmt.Sprint(address)).As4()},
			}}
		}
		m.Response, m.RecursionAvailable, m.Additionals = true, true, nil
		packed, _ := m.Pack()
		_, _ = socket.WriteTo(packed, from)
	}
}

// join makes a host that reaches the world, and has an access log.
func (w *egressWorld) join(c *cluster, name, services string) *member {
	m := c.prepare(name)
	m.hosts("")
	config, err := os.ReadFile(m.agentConfig)
	if err == nil {
		err = os.WriteFile(filepath.Join("/etc/netns", m.Namespace, "resolv.conf"), []byte("search corp.example.com\nnameserver "+w.Address+"\n"), 0o644)
	}
	if err != nil {
		c.t.Fatal(err)
	}
	m.Write(strings.Replace(string(config), "proxy {\n", fmt.Sprintf("proxy {\n  access_log = %q\n", m.Path("access.log")), 1), 0o600, "agent.hcl")
	machines.IP(c.t, "-n", m.Namespace, "route", "add", egressPublic, "via", w.Address)
	machines.IP(c.t, "-n", m.Namespace, "addr", "add", "169.254.7.7/32", "dev", "lo")
	w.trap(m.host, "")
	m.Write(c.token(name, services), 0o600, "join.token")
	m.startAgent()
	m.startProxy()
	return m
}

// egressRig is the service web, whose calls leave from exit.
type egressRig struct {
	*cluster
	world     *egressWorld
	web, exit *member
	gateways  string
}

func (r *egressRig) rule(name, service, more string) {
	r.t.Helper()
	if r.gateways != "" {
		more += fmt.Sprintf("\n gateways = [%s]", r.gateways)
	}
	r.meshctl(0, "apply", "-f", r.server.Write(fmt.Sprintf("egress %q {\n service = %q\n %s\n}\n", name, service, more), 0o644, "egress.hcl"))
}

func (r *egressRig) until(pattern string, text func() string) {
	r.t.Helper()
	check.Within(r.t, check.Timeout, pattern, func() string {
		if got := text(); !regexp.MustCompile(pattern).MatchString(got) {
			return "got: " + got
		}
		return ""
	})
}

// gets waits until curl prints something, by HTTP_PROXY unless its arguments name another way.
func (r *egressRig) gets(pattern string, args ...string) {
	r.t.Helper()
	r.until(pattern, func() string {
		out := r.web.Run("curl", append([]string{"-sS", "-m", "10", "--cacert", r.world.roots, "--noproxy", "", "-x", egressProxy}, args...)...)
		return out.Stdout + out.Stderr
	})
}

func (r *egressRig) listed(pattern string) {
	r.t.Helper()
	r.until(pattern, func() string { return r.meshctl(0, "egress", "observe").Stdout })
}

func (r *egressRig) arrived(host string, port int) string {
	return fmt.Sprintf(`%s port %d from %s map\[\]\n`, host, port, r.exit.Address)
}

func TestEgress(t *testing.T) {
	t.Parallel()
	for name, gateways := range map[string]string{"direct": "", "gateway": `"vm-out"`} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := &egressRig{cluster: newCluster(t), gateways: gateways}
			r.world = newEgressWorld(t, r.cluster)
			r.web = r.world.join(r.cluster, "vm-a", "web,api")
			if r.exit = r.web; gateways != "" {
				r.exit = r.world.join(r.cluster, "vm-out", "store,pay,mail")
			}
			r.web.define("web.hcl", "service \"web\" {\n forward_proxy { port = 3128 }\n workload { user = \"root\" }\n}\nservice \"api\" { port = 8080 }\n")
			r.refusedThenAllowed()
			r.everyWayIn()
			r.originatesTLS()
			r.carriesTCP()
			r.neverDials()
			t.Log("\n" + r.meshctl(0, "egress", "observe").Stdout)
			r.web.agent.Kill()
			r.gets(r.arrived("new.example.com", 443), "https://new.example.com")
		})
	}
}

func (r *egressRig) refusedThenAllowed() {
	r.gets("403", "https://a.example.com")
	r.gets("no egress rule covers a.example.com", "http://a.example.com")
	r.listed(`web +a.example.com:443 .*denied .*no egress rule`)
	r.rule("*.example.com", "store", "")
	r.until(`web +a.example.com:443 +store +denied`, func() string {
		r.gets("403|503", "https://a.example.com")
		return r.meshctl(0, "egress", "observe", "--dst", "store").Stdout
	})
	if _, asked := r.world.asked.Load("a"); asked {
		r.t.Error("a denied name was looked up")
	}
	r.meshctl(0, "intention", "allow", "web", "store", "--wait")
	r.meshctl(0, "intention", "deny", "web", "store", "--observe", "--wait")
	r.gets(r.arrived("a.example.com", 443), "https://a.example.com")
	r.listed(`web +a.example.com:443 +store +passed +deny +1 `)
	r.until(`svc/web".*svc/store".*"server_name":"a.example.com","authority":"a.example.com:443"`, func() string { return tail(r.exit.Path("access.log"), 100) })
	r.until(`web +store`, func() string { return r.meshctl(0, "flows", "--dst", "store").Stdout })
	r.meshctl(0, "explain", "web", "store")
}

func (r *egressRig) everyWayIn() {
	r.web.nginx(8080, "the-api")
	r.gets("no intention allows web to call api", "http://api.service.mesh")
	r.meshctl(0, "intention", "allow", "web", "api", "--wait")
	for _, way := range []string{"--no-proxytunnel", "--proxytunnel", "-xsocks5h://" + egressProxy} {
		r.gets(r.arrived("b.example.com", 80), way, "http://b.example.com")
		r.gets(r.arrived("b.example.com", 443), way, "https://b.example.com")
		r.gets("the-api", way, "http://api.default.virtual.mesh")
	}
	r.gets(`(?s)the-api.*<1>`+r.arrived("c.example.com", 80)+`<0>denied.*<0>.*the-api.*<0>`, "-w", "<%{num_connects}>",
		"http://api.service.mesh", "http://c.example.com", "http://example.org", "http://api.service.mesh")
	r.gets("connect-failed", "--request-target", "https://c.example.com/", "http://c.example.com")
	r.listed("c.example.com:443 .*unknown authority") // it was not sent in plain text
	r.gets(r.arrived("c.example.com", 80), "http://c.example.com/caf%E9%252F")
	r.gets("does not allow port 25", "http://c.example.com:25")
	r.gets("(?s)service apl does not exist.*<503>", "-w", "<%{http_code}>", "http://apl.service.mesh")
	r.gets("no egress rule covers example.org", "--proxytunnel", "-H", "Host: example.org", "http://c.example.com")
	r.gets(`curl: \(35\)`, "-k", "--connect-to", "::c.example.com:", "https://example.org")
	r.listed(`denied .*the TLS server name "example.org" does not match the tunnel's destination, c.example.com`)
	for url, want := range map[string]string{"http://c.example.com": "user 65534 may not call as web", "https://c.example.com": "403", "http://api.service.mesh": "may not call"} {
		if out := r.web.Run("setpriv", "--reuid=65534", "curl", "-sSk", "--noproxy", "", "-x", egressProxy, url); !strings.Contains(out.Stdout+out.Stderr, want) {
			r.t.Errorf("another user, %s: %+v", url, out)
		}
	}
}

func (r *egressRig) originatesTLS() {
	r.rule("pay.example.com", "pay", "tls {}")
	r.meshctl(0, "intention", "allow", "web", "pay", "--http", "GET /v1/*", "--wait")
	r.gets("connect-failed.*unknown authority", "http://pay.example.com/v1/a")
	r.listed("pay .*unknown authority")
	r.rule("pay.example.com", "pay", fmt.Sprintf("tls { ca_file = %q }", r.world.roots))
	r.gets(r.arrived("pay.example.com", 443), "http://pay.example.com/v1/a")
	r.gets(r.arrived("pay.example.com", 443), "--proxytunnel", "--http2-prior-knowledge", "http://pay.example.com/v1/a")
	r.gets("^bad-request", "http://pay.example.com/v1/..%252Fadmin")
	r.gets("^denied", "http://pay.example.com/admin")
	r.gets(`curl: \(35\)`, "https://pay.example.com/admin")
	r.listed(`pay.example.com:443 +pay +not-http .*requests in this tunnel cannot be inspected`)
}

func (r *egressRig) carriesTCP() {
	r.rule("mail.example.com", "mail", "protocol = \"tcp\"\nports = [25]")
	r.meshctl(0, "intention", "allow", "web", "mail", "--wait")
	session := r.mail()
	r.rule("mail.example.com", "mail", "protocol = \"tcp\"\nports = [587]")
	egressIsCut(r.t, session, "its port")
}

// mail returns an open tunnel to a server that speaks first.
func (r *egressRig) mail() *bufio.Reader {
	var session *bufio.Reader
	r.until(`200 (?s:.*)220 ready\nearly!`, func() string {
		conn, err := r.web.Dial(egressProxy)
		if err != nil {
			return err.Error()
		}
		r.t.Cleanup(func() { _ = conn.Close() })
		_ = conn.SetDeadline(time.Now().Add(20 * time.Second))
		_, _ = fmt.Fprint(conn, "CONNECT mail.example.com:25 HTTP/1.1\r\n\r\nearly!")
		session = bufio.NewReader(conn)
		got, _ := session.ReadString('!')
		_ = conn.SetDeadline(time.Now().Add(check.Timeout))
		return got
	})
	return session
}

func (r *egressRig) neverDials() {
	// b has had a public address so far.
	refused := map[string]string{"b": "127.0.0.1", "loop": "127.0.0.2", "zero": "0.0.0.0", "link": "169.254.7.7", "own": r.exit.Address, "private": r.world.Address}
	for label, address := range refused {
		r.world.names.Store(label, address)
		r.gets(`403|curl: \(35\)`, "https://"+label+".example.com")
		r.gets("connect-failed.*address not allowed: "+address, "http://"+label+".example.com")
		r.listed(label + `.example.com:443 +store +denied .*address not allowed: ` + address)
		r.listed(label + `.example.com:80 +store +denied .*address not allowed`)
		r.gets("no egress rule lists the address", "http://"+address)
	}
	r.t.Logf("%d names with refused addresses, one of them from its second look-up on: %d connections", len(refused), r.world.dialed.Load())
	if r.world.dialed.Load() != 0 {
		r.t.Fatal("a refused address was dialed")
	}
	r.rule("private.example.com", "store", fmt.Sprintf("addresses = [%q]", r.world.Address))
	r.until("true", func() string {
		r.gets(".", "https://private.example.com")
		return fmt.Sprint(r.world.dialed.Load() > 0)
	})
}
