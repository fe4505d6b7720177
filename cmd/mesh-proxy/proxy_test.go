package main_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const trustDomain = "mesh.example.com"

// binary is the path of the program under test. It exists after the first call of install.
var binary string

var installOnce = sync.OnceValue(func() error { return programs.Install(filepath.Dir(binary), programs.MeshProxy) })

// install builds the program. A test has to do that: go test's cache doesn't see what TestMain reads.
func install(t *testing.T) {
	t.Helper()
	check.NoError(t, installOnce())
}

func TestMain(m *testing.M) {
	_ = os.Unsetenv("NOTIFY_SOCKET") // a service may run the tests
	_ = os.Unsetenv("GOGC")          // make sets it, and the memory tests need the proxy's default
	dir, err := os.MkdirTemp("", "mesh-proxy-test")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	binary = filepath.Join(dir, "mesh-proxy")
	code := m.Run()
	_ = os.RemoveAll(dir)
	os.Exit(code)
}

func TestWrongFlags(t *testing.T) {
	install(t)
	tests := map[string][]string{
		"flag provided but not defined: -fed": {"--fed", "x"},
		"unexpected argument \"serve\"":       {"serve"},
		"--metrics \"0.0.0.0:7490\"":          {"--metrics", "0.0.0.0:7490"},
		"--metrics \"7490\"":                  {"--metrics", "7490"},
		"invalid value \"loud\"":              {"--log-level", "loud"},
		"at least 16MiB":                      {"--memory-limit", "1MiB"},
		"such as 256MiB":                      {"--memory-limit", "256"},
		"--drain-timeout -1s":                 {"--drain-timeout", "-1s"},
		"--feed must not be empty":            {"--feed", ""},
		"--state must not be empty":           {"--state", ""},
	}
	for want, args := range tests {
		t.Run(want, func(t *testing.T) {
			out, err := exec.Command(binary, args...).CombinedOutput()
			var exit *exec.ExitError
			if !errors.As(err, &exit) || exit.ExitCode() != 2 {
				t.Errorf("%v, want exit code 2", err)
			}
			if !bytes.Contains(out, []byte(want)) || bytes.Count(out, []byte("\n")) != 1 {
				t.Errorf("it says %q, want one line with %q", out, want)
			}
		})
	}
}

func TestVersionAndHelp(t *testing.T) {
	install(t)
	for flag, want := range map[string]string{"--version": "mesh-proxy ", "--help": "-drain-timeout"} {
		out, err := exec.Command(binary, flag).CombinedOutput()
		if err != nil || !bytes.Contains(out, []byte(want)) {
			t.Errorf("%s: %v, %q", flag, err, out)
		}
	}
}

// The data plane has to stay small. tests/repo/arch has the list of the modules that it may link.
func TestDependencies(t *testing.T) {
	install(t) // so that the cached result depends on the sources
	out, err := exec.Command("go", "list", "-buildvcs=false", "-deps", "-f", "{{.ImportPath}} {{join .Imports \",\"}}", ".").Output()
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(out)) {
		path, imports, _ := strings.Cut(strings.TrimSpace(line), " ")
		ours, ok := strings.CutPrefix(path, "github.com/meshd/meshd/")
		if !ok {
			continue
		}
		if ours != "cmd/meshproxy" && strings.Contains(","+imports+",", ",net/http,") {
			t.Errorf("%s imports net/http: it does not belong in the data path", ours)
		}
		if strings.HasPrefix(ours, "server") || strings.HasPrefix(ours, "agent") {
			t.Errorf("mesh-proxy links %s", ours)
		}
	}
}

// world is an agent's side with a plan in which web, on this host, reaches api, on this host too.
type world struct {
	loaded atomic.Int64 // the sessions that load has opened

	t                    *testing.T
	dir, feedPath, state string
	metrics              string
	program              string // if it is not the one under test
	upstream, port       string
	files                map[string]*os.File
	plan                 proxy.Config
	keys                 []*ca.Leaf
	root                 *x509.Certificate
	rootKey              crypto.Signer
}

func newWorld(t *testing.T, app string) *world {
	t.Helper()
	install(t)
	dir := t.TempDir()
	w := &world{t: t, dir: dir, feedPath: filepath.Join(dir, "proxy.sock"), state: filepath.Join(dir, "state"), files: map[string]*os.File{}}
	w.upstream, w.files["upstream"] = listen(t)
	w.port, w.files["mesh"] = listen(t)
	w.metrics = ports.Address(t)
	rootKey, err := ca.GenerateKey()
	check.NoError(t, err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, rootKey.Public(), rootKey)
	check.NoError(t, err)
	root, err := x509.ParseCertificate(der)
	check.NoError(t, err)
	bundle, err := ca.NewBundle(trustDomain, root)
	check.NoError(t, err)
	w.root, w.rootKey = root, rootKey
	w.issueKeys(time.Hour)
	sni := proxy.ServerName("main", "api", "api", "default")
	w.plan = proxy.Config{
		Position: catalog.Position{Generation: "g1", Revision: 1}, TrustDomain: trustDomain, Bundle: bundle,
		Listeners: []proxy.Listener{
			{Name: "mesh", Kind: proxy.ListenMesh, Address: w.port},
			{Name: "upstream", Kind: proxy.ListenUpstream, Address: w.upstream, Source: service("web"), Cluster: "default/api:main"},
		},
		Inbounds: []proxy.Inbound{{ServerName: sni, Service: service("api"), Instance: "api", Port: "main", Protocol: "tcp", Local: app}},
		Clusters: []proxy.Cluster{{
			Name: "default/api:main", Service: service("api"), Port: "main", Protocol: "tcp",
			Endpoints: []proxy.Endpoint{{Instance: "api", Node: "vm", Address: w.port, ServerName: sni}},
		}},
		Policies: []proxy.Policy{{
			Service:    catalog.Name{Namespace: "default", Name: "api"},
			Intentions: []intentions.Intention{{Source: "web", Destination: "api", Action: intentions.Allow}},
		}},
	}
	return w
}

// issueKeys replaces the certificates of both services.
func (w *world) issueKeys(lifetime time.Duration) {
	w.t.Helper()
	w.keys = nil
	for _, name := range []string{"web", "api"} {
		key, err := ca.GenerateKey()
		check.NoError(w.t, err)
		der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
			SerialNumber: big.NewInt(time.Now().UnixNano()), NotBefore: time.Now().Add(-time.Minute), NotAfter: time.Now().Add(lifetime),
			KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
			URIs: []*url.URL{service(name).URL()},
		}, w.root, key.Public(), w.rootKey)
		check.NoError(w.t, err)
		chain, err := ca.ParseChain([][]byte{der})
		check.NoError(w.t, err)
		leaf, err := ca.NewLeaf(chain, key)
		check.NoError(w.t, err)
		w.keys = append(w.keys, leaf)
	}
}

func service(name string) spiffe.ID { return spiffe.Service(trustDomain, "default", name) }

func listen(t *testing.T) (string, *os.File) {
	t.Helper()
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	check.NoError(t, err)
	defer func() { _ = l.Close() }()
	f, err := l.File()
	check.NoError(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return l.Addr().String(), f
}

// agent feeds the world's plan until it is stopped. It passes the world's sockets while they are open here.
func (w *world) agent() (srv *feed.Server, stop func()) {
	w.t.Helper()
	l, err := net.Listen("unix", w.feedPath)
	check.NoError(w.t, err)
	srv = feed.NewServer(feed.ServerConfig{Log: slog.New(slog.DiscardHandler)})
	check.NoError(w.t, srv.SetKeys("vm", w.keys))
	check.NoError(w.t, srv.SetSockets("vm", w.files))
	check.NoError(w.t, srv.SetPlan("vm", w.plan))
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- srv.Run(ctx, l) }()
	var once sync.Once
	stop = func() {
		once.Do(func() {
			cancel()
			if err := errors.Join(<-done, srv.Close()); err != nil {
				w.t.Errorf("agent: %v", err)
			}
		})
	}
	w.t.Cleanup(stop)
	return srv, stop
}

// forget closes the agent's duplicates of the sockets, as its death does.
func (w *world) forget() {
	for name, f := range w.files {
		_ = f.Close()
		delete(w.files, name)
	}
}

// proxy starts mesh-proxy.
func (w *world) proxy(more ...string) *exec.Cmd {
	w.t.Helper()
	args := []string{"--feed", w.feedPath, "--id", "vm", "--state", w.state, "--metrics", w.metrics, "--drain-timeout", "2s", "--log-level", "debug"}
	cmd := exec.Command(cmp.Or(w.program, binary), append(args, more...)...)
	log, err := os.OpenFile(filepath.Join(w.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	check.NoError(w.t, err)
	cmd.Stderr = log
	check.NoError(w.t, cmd.Start())
	_ = log.Close()
	w.t.Cleanup(func() {
		if cmd.ProcessState == nil { // gently, for the sake of those that it may have started
			_ = cmd.Process.Signal(syscall.SIGTERM)
			kill := time.AfterFunc(10*time.Second, func() { _ = cmd.Process.Kill() })
			_ = cmd.Wait()
			kill.Stop()
		}
		if data, err := os.ReadFile(filepath.Join(w.dir, "log")); err == nil && w.t.Failed() {
			w.t.Logf("log:\n%s", data)
		}
	})
	return cmd
}

// talk opens a connection through the mesh and echoes over it.
func (w *world) talk() (net.Conn, error) {
	c, err := net.Dial("tcp", w.upstream)
	if err != nil {
		return nil, err
	}
	w.t.Cleanup(func() { _ = c.Close() })
	return c, echo(c)
}

func echo(c net.Conn) error {
	if err := c.SetDeadline(time.Now().Add(check.Timeout)); err != nil {
		return err
	}
	if _, err := io.WriteString(c, "hello"); err != nil {
		return err
	}
	buf := make([]byte, 5)
	if _, err := io.ReadFull(c, buf); err != nil {
		return err
	}
	if string(buf) != "hello" {
		return fmt.Errorf("echoed %q", buf)
	}
	return nil
}

func echoApp(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check.NoError(t, err)
	t.Cleanup(func() { _ = l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer func() { _ = c.Close() }()
				_, _ = io.Copy(c, c)
			}()
		}
	}()
	return l.Addr().String()
}

func TestFeedKillAndBootAlone(t *testing.T) {
	w := newWorld(t, echoApp(t))
	srv, stopAgent := w.agent()
	first := w.proxy()
	check.Eventually(t, "the plan is applied", func() bool {
		s := srv.Status()
		return len(s) == 1 && s[0].Applied == w.plan.Position
	})
	live, err := w.talk()
	check.NoError(t, err)

	// The plan must be on disk before the crash.
	check.Eventually(t, "the plan is on disk", func() bool {
		_, err := feed.NewDiskCache(w.state).Plan()
		return err == nil
	})

	// The agent dies. That changes nothing for old and new connections.
	stopAgent()
	w.forget()
	check.NoError(t, echo(live))
	_, err = w.talk()
	check.NoError(t, err)

	// The proxy dies, too. It starts without an agent, with the plan on its disk and sockets of its own.
	check.NoError(t, first.Process.Kill())
	_ = first.Wait()
	second := w.proxy()
	check.Eventually(t, "it serves again", func() bool {
		c, err := w.talk()
		if err == nil {
			live = c
		}
		return err == nil
	})

	// The agent comes back, takes over the sockets, and sends a newer plan. Connections go on.
	w.plan.Position.Revision++
	srv, _ = w.agent()
	check.Eventually(t, "the newer plan is applied", func() bool {
		s := srv.Status()
		return len(s) == 1 && s[0].Applied == w.plan.Position && len(s[0].Sockets) == 2
	})
	check.NoError(t, echo(live))
	_, err = w.talk()
	check.NoError(t, err)

	// A deny also cuts connections that began without an agent.
	w.plan.Position.Revision++
	w.plan.Policies[0].Intentions[0].Action = intentions.Deny
	check.NoError(t, srv.SetPlan("vm", w.plan))
	if _, err := io.Copy(io.Discard, live); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the denied connection ended with %v, want a reset", err)
	}
	w.plan.Position.Revision++
	w.plan.Policies[0].Intentions[0].Action = intentions.Allow
	check.NoError(t, srv.SetPlan("vm", w.plan))
	check.Eventually(t, "the proxy allows again", func() bool { return srv.Status()[0].Applied == w.plan.Position })

	drains(t, w, srv, second)
}

// drains ends a proxy by SIGTERM. Its last connection goes on until it ends.
func drains(t *testing.T, w *world, srv *feed.Server, second *exec.Cmd) {
	t.Helper()
	live, err := w.talk()
	check.NoError(t, err)
	check.NoError(t, second.Process.Signal(syscall.SIGTERM))
	check.Eventually(t, "the agent knows that it drains", func() bool {
		s := srv.Status()
		return len(s) == 1 && s[0].State == feed.Draining
	})
	check.NoError(t, echo(live))
	check.NoError(t, live.Close())
	if err := second.Wait(); err != nil {
		t.Errorf("exit: %v", err)
	}
}

// Connections that wait to be accepted outlive a crash, because the agent keeps the sockets.
func TestConnectionsQueueOverACrash(t *testing.T) {
	w := newWorld(t, echoApp(t))
	srv, _ := w.agent()
	first := w.proxy()
	check.Eventually(t, "the plan is applied", func() bool { s := srv.Status(); return len(s) == 1 && s[0].Applied == w.plan.Position })
	_, err := w.talk()
	check.NoError(t, err)
	check.NoError(t, first.Process.Kill())
	_ = first.Wait()
	waiting, err := net.Dial("tcp", w.upstream)
	check.NoError(t, err)
	defer func() { _ = waiting.Close() }()
	w.proxy()
	check.NoError(t, echo(waiting))
}

func TestMetricsAndNoSecretInLogs(t *testing.T) {
	w := newWorld(t, echoApp(t))
	srv, _ := w.agent()
	w.proxy()
	check.Eventually(t, "the plan is applied", func() bool { s := srv.Status(); return len(s) == 1 && s[0].Applied == w.plan.Position })
	_, err := w.talk()
	check.NoError(t, err)
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+w.metrics+"/metrics", nil)
	check.NoError(t, err)
	res, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Do(req)
	check.NoError(t, err)
	defer func() { _ = res.Body.Close() }()
	body, err := io.ReadAll(res.Body)
	check.NoError(t, err)
	for _, want := range []string{
		`mesh_tcp_connections_total{destination="default/api",direction="outbound",source="default/web"} 1`,
		`mesh_plan_revision 1`, `mesh_certificate_expiry_timestamp_seconds{identity="spiffe://mesh.example.com/ns/default/svc/web"}`,
	} {
		if !strings.Contains(string(body), want) {
			t.Errorf("the metrics lack %s", want)
		}
	}
	log, err := os.ReadFile(filepath.Join(w.dir, "log"))
	check.NoError(t, err)
	for _, leaf := range w.keys {
		key, err := leaf.KeyDER()
		check.NoError(t, err)
		for _, text := range [][]byte{log, body} {
			if bytes.Contains(text, key.Reveal()[40:60]) || bytes.Contains(text, fmt.Appendf(nil, "%x", key.Reveal()[40:60])) {
				t.Error("a private key was printed")
			}
		}
	}
}

// The path of the access log comes with the plan. SIGHUP opens the file again, and does not end the process.
func TestAccessLogFollowsHangups(t *testing.T) {
	w := newWorld(t, echoApp(t))
	path := filepath.Join(w.dir, "access.log")
	w.plan.AccessLog = path
	srv, _ := w.agent()
	cmd := w.proxy()
	check.Eventually(t, "the plan is applied", func() bool { s := srv.Status(); return len(s) == 1 && s[0].Applied == w.plan.Position })
	for range 2 {
		c, err := w.talk()
		check.NoError(t, err)
		check.NoError(t, c.Close())
		check.Eventually(t, "both sides of the connection are logged", func() bool {
			log, err := os.ReadFile(path)
			return err == nil && bytes.Count(log, []byte(`"kind":"tcp"`)) == 2
		})
		check.NoError(t, os.Remove(path))
		check.NoError(t, cmd.Process.Signal(syscall.SIGHUP))
	}
}

func TestTooWideAStateDirectoryIsRefused(t *testing.T) {
	w := newWorld(t, "127.0.0.1:1")
	check.NoError(t, os.Mkdir(w.state, 0o750))
	check.NoError(t, os.Chmod(w.state, 0o750))
	out, err := exec.Command(binary, "--feed", w.feedPath, "--state", w.state, "--metrics", "").CombinedOutput()
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 1 || !bytes.Contains(out, []byte("unsafe file mode")) {
		t.Errorf("%v, %q", err, out)
	}
}
