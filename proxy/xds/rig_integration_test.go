//go:build integration

package xds_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/xds"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/envoytest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

const (
	patience = 30 * time.Second
	greeting = "hello"
)

// rig is a real Envoy before two applications of the service api: port web answers requests, and
// port raw greets and then echoes. The test plays the agent's planner, and the callers.
type rig struct {
	t            *testing.T
	own, strange authority
	plan         proxy.Config
	leaves       []*ca.Leaf
	socket       string
	feed         *feed.Server
	stop         func()
}

func newRig(t *testing.T) *rig {
	t.Helper()
	dir := check.Must(os.MkdirTemp("", "xds")) //nolint:usetesting // the path of a socket must be short
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	r := &rig{t: t, own: newAuthority(domain), strange: newAuthority(foreign), socket: filepath.Join(dir, "proxy.sock")}
	web, raw := listen(t), listen(t)
	go func() {
		_ = http.Serve(web, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Mesh-Error", "forged")
			_ = r.Header.Write(w)
		}))
	}()
	go greet(raw)
	inbound := func(port string, protocol catalog.Protocol, l net.Listener) proxy.Inbound {
		return proxy.Inbound{
			ServerName: proxy.ServerName(port, "api", "api", "default"), Service: service("api"), Instance: "api", Port: port, Protocol: protocol, Local: l.Addr().String(),
		}
	}
	r.leaves = []*ca.Leaf{r.own.leaf(service("api"))}
	r.plan = proxy.Config{
		TrustDomain: domain, Bundle: check.Must(ca.NewBundle(domain, r.own.root)).Merge(check.Must(ca.NewBundle(foreign, r.strange.root))),
		Listeners: []proxy.Listener{{Name: "mesh", Kind: proxy.ListenMesh, Address: ports.Address(t)}},
		Inbounds:  []proxy.Inbound{inbound("web", catalog.ProtocolHTTP, web), inbound("raw", catalog.ProtocolTCP, raw)},
		Policies:  []proxy.Policy{{Service: catalog.Name{Namespace: "default", Name: "api"}}},
	}
	r.startAgent()

	bootstrap, log := filepath.Join(dir, "envoy.json"), check.Must(os.Create(filepath.Join(dir, "envoy.log")))
	if err := os.WriteFile(bootstrap, []byte(envoy.Bootstrap("test", r.socket, "")), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), envoytest.Program(t), envoytest.Args(bootstrap)...)
	cmd.Stderr, cmd.SysProcAttr = log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_, _ = cmd.Wait(), log.Close()
		if t.Failed() {
			t.Logf("Envoy said:\n%s", check.Must(os.ReadFile(log.Name())))
		}
	})
	return r
}

// listen uses a reserved port, so that a test can close the listener and let Envoy bind its address.
func listen(t *testing.T) net.Listener {
	t.Helper()
	l := check.Must(net.Listen("tcp", ports.Address(t)))
	t.Cleanup(func() { _ = l.Close() })
	return l
}

func greet(l net.Listener) {
	for {
		c, err := l.Accept()
		if err != nil {
			return
		}
		go func() {
			_, _ = io.WriteString(c, greeting)
			_, _ = io.Copy(c, c)
			_ = c.Close()
		}()
	}
}

// startAgent begins as a new process of the agent does, without a plan.
func (r *rig) startAgent() {
	log := slog.New(slog.NewTextHandler(r.t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
	r.feed = feed.NewServer(feed.ServerConfig{Log: log, Proxy: "test"})
	ctx, cancel := context.WithCancel(r.t.Context())
	l, done := check.Must(net.Listen("unix", r.socket)), make(chan struct{})
	go func() {
		defer close(done)
		if err := xds.Serve(ctx, l, r.feed, func() string { return "" }, log); err != nil {
			r.t.Error(err)
		}
	}()
	r.stop = func() { cancel(); <-done }
	r.t.Cleanup(r.stop)
}

// offer passes the plan on, and returns Envoy's answer.
func (r *rig) offer() feed.ProxyStatus {
	r.t.Helper()
	r.plan.Position.Revision++
	if err := r.plan.Validate(); err != nil {
		r.t.Fatal(err)
	}
	if r.feed.SetKeys("test", r.leaves) != nil || r.feed.SetPlan("test", r.plan) != nil {
		r.t.Fatal("the feed takes no plan")
	}
	return r.await(func(p feed.ProxyStatus) bool { return p.Current || p.RefusedPosition == r.plan.Position })
}

func (r *rig) await(is func(feed.ProxyStatus) bool) feed.ProxyStatus {
	r.t.Helper()
	for late := time.After(patience); ; {
		changed, all := r.feed.Changed(), r.feed.Status()
		if i := slices.IndexFunc(all, is); i >= 0 {
			return all[i]
		}
		select {
		case <-changed:
		case <-late:
			r.t.Fatalf("Envoy doesn't answer plan %d: %+v", r.plan.Position.Revision, all)
		}
	}
}

// enforce puts intentions in force.
func (r *rig) enforce(all ...intentions.Intention) {
	r.t.Helper()
	r.plan.Policies[0].Intentions = all
	if st := r.offer(); st.Refused != "" {
		r.t.Fatalf("refused: %s", st.Refused)
	}
}

func allow(source string) intentions.Intention {
	return intentions.Intention{Source: source, Destination: "api", Action: intentions.Allow}
}

// caller is a connection to the mesh port.
type caller struct {
	*tls.Conn
	in *bufio.Reader
}

func (r *rig) dial(cert *tls.Certificate, port string, alpn ...string) caller {
	r.t.Helper()
	var raw net.Conn
	check.Eventually(r.t, "the mesh port is open", func() bool {
		var err error
		raw, err = net.Dial("tcp", r.plan.Listeners[0].Address)
		return err == nil
	})
	r.t.Cleanup(func() { _ = raw.Close() })
	bundle := r.plan.Bundle
	c := tls.Client(raw, ca.ClientConfig(ca.ClientOptions{
		Leaf: func() (*tls.Certificate, error) { return cert, nil }, Bundle: func() ca.Bundle { return bundle }, Accept: ca.Expect(service("api")),
		ServerName: proxy.ServerName(port, "api", "api", "default"), ALPN: alpn,
	}))
	_ = c.SetDeadline(time.Now().Add(patience))
	return caller{c, bufio.NewReader(c)}
}

// ask sends a head as it is. The status is 0 if the connection has ended.
func (c caller) ask(head string) (status int, fields http.Header, body string) {
	if _, err := io.WriteString(c, head+"\r\n"); err != nil {
		return 0, nil, ""
	}
	method, _, _ := strings.Cut(head, " ")
	response, err := http.ReadResponse(c.in, &http.Request{Method: method})
	if err != nil {
		return 0, nil, ""
	}
	defer response.Body.Close() //nolint:errcheck // read to its end
	text, _ := io.ReadAll(response.Body)
	return response.StatusCode, response.Header, string(text)
}

func (c caller) get() int {
	status, _, _ := c.ask("GET / HTTP/1.1\r\nHost: api\r\n")
	return status
}

// hears sends a text, and reports whether another one comes.
func (c caller) hears(send, want string) bool {
	got := make([]byte, len(want))
	if _, err := io.WriteString(c, send); err != nil {
		return false
	}
	_, err := io.ReadFull(c.in, got)
	return err == nil && string(got) == want
}

// passes reports whether a new connection gets an answer of each application, and fails if they differ.
func (r *rig) passes(cert *tls.Certificate) bool {
	r.t.Helper()
	byHTTP, byTCP := r.dial(cert, "web", "http/1.1").get() == http.StatusOK, r.dial(cert, "raw", "mesh-tcp").hears("x", greeting+"x")
	if byHTTP != byTCP {
		r.t.Fatalf("%s passes by HTTP: %v, by TCP: %v", cert.Leaf.URIs, byHTTP, byTCP)
	}
	return byHTTP
}
