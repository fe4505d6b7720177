//go:build integration

package e2e_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// caMesh is servers, and hosts in a ring: each calls the next one. The embedded cluster is a server that runs.
type caMesh struct {
	*cluster
	servers []*cluster
	hosts   []*member
}

// The upstreams of each host: HTTP over pooled connections, and an echo over TCP.
const (
	caHTTP = "127.0.0.1:9191"
	caEcho = "127.0.0.1:9192"
)

const caServices = `
service "web-%[1]d" {
  port     = 8080
  protocol = "http"
  upstream "web-%[2]d" { local_port = 9191 }
  upstream "echo-%[2]d" { local_port = 9192 }
}
service "echo-%[1]d" {
  port     = 8081
  protocol = "tcp"
}
`

func caMust[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// caServe handles the connections of a listener until the test ends.
func caServe(t *testing.T, l net.Listener, handle func(net.Conn)) {
	t.Helper()
	t.Cleanup(func() { _ = l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func(c net.Conn) {
				handle(c)
				_ = c.Close()
			}(c)
		}
	}()
}

// stepCAKind selects the step-ca that a test runs.
type stepCAKind int

const (
	standInStepCA stepCAKind = iota
	realStepCA               // built by make interop-identity
)

// caStep starts step-ca or its stand-in. It returns the block for server.hcl, and a function that
// makes it reachable from a server.
func caStep(t *testing.T, n *network, kind stepCAKind) (block string, connect func(*host)) {
	t.Helper()
	var s *catest.Server
	dial := func(address string) (net.Conn, error) { return net.Dial("tcp", address) }
	if kind == standInStepCA {
		t.Log("step-ca is a stand-in")
		s = catest.StepCA(t, catest.Options{})
	} else {
		const address = "127.0.0.1:9000"
		program := check.Must(filepath.Abs("../../bin/tools/step-ca"))
		if !fileExists(program) {
			t.Fatalf("%s is missing: run make interop-identity", program)
		}

		h := n.host(t, "step")
		s, dial = &catest.Server{PKI: catest.NewPKI(t, catest.Options{})}, h.Dial
		h.Start("step-ca", program, s.Write("ca.json", caMust(json.Marshal(map[string]any{
			"root": s.Root.CertFile, "crt": s.Intermediate.CertFile, "key": s.Intermediate.KeyFile, "address": address, "dnsNames": []string{"127.0.0.1"},
			"authority": map[string]any{"provisioners": []any{s.StepProvisioner(catest.Options{})}},
		}))))
		s.Config.StepCA.Address = "https://" + address
		h.answers("200", "--cacert", s.Root.CertFile, s.Config.StepCA.Address+"/health")
		t.Logf("step-ca is %s", program)
	}
	caForget(t, s.PKI)
	address := strings.TrimPrefix(s.Config.StepCA.Address, "https://")
	return s.HCL(), func(h *host) {
		caServe(t, h.Listen(address), func(near net.Conn) {
			if far, err := dial(address); err == nil {
				go func() { _, _ = io.Copy(far, near); _ = far.Close() }()
				_, _ = io.Copy(near, far)
			}
		})
	}
}

// caForget removes the test's own CA keys before the sweep looks for keys that the mesh has left.
func caForget(t *testing.T, p *catest.PKI) {
	t.Helper()
	t.Cleanup(func() { _, _ = os.Remove(p.Root.KeyFile), os.Remove(p.Intermediate.KeyFile) })
}

func newCAMesh(t *testing.T, stepCA stepCAKind, provider string, servers, hosts int) *caMesh {
	t.Helper()
	n := newNetwork(t)
	m := &caMesh{servers: []*cluster{n.prepareCluster(t, "s0", "mesh.example.com")}}
	for i := 1; i < servers; i++ {
		m.servers = append(m.servers, m.servers[0].prepareServer(fmt.Sprint("s", i)))
	}

	block, connect := caStep(t, n, stepCA)
	for _, s := range m.servers {
		connect(s.server)
		s.daemon.Configure(s.daemon.JoinHCL(servers) + fmt.Sprintf("ca {\nprovider = %q\n%s\n}", provider, block))
		s.daemon.Launch()
	}
	for _, m.cluster = range m.servers {
		m.await("the server answers", func(client.CAStatus) bool { return true })
	}
	m.meshctl(0, "intention", "allow", "*", "*")
	for i := range hosts {
		h := m.prepare(fmt.Sprint("vm-", i))
		app, l := &http.Server{Handler: http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})}, h.Listen("127.0.0.1:8080")
		go func() { _ = app.Serve(l) }()
		t.Cleanup(func() { _ = app.Close() })
		caServe(t, h.Listen("127.0.0.1:8081"), func(c net.Conn) {
			_, _ = io.CopyBuffer(struct{ io.Writer }{c}, struct{ io.Reader }{c}, make([]byte, 16)) // no pipes for splice
		})
		h.define("ring.hcl", fmt.Sprintf(caServices, i, (i+1)%hosts))
		h.Write(m.token(h.Name, "*"), 0o600, "join.token")
		h.startAgent()
		h.startProxy()
		m.hosts = append(m.hosts, h)
	}
	m.carries()
	return m
}

func (m *caMesh) api() *client.Client { return caMust(client.New(client.Config{Address: m.admin()})) }

func (m *caMesh) status() client.CAStatus {
	return m.await("the status", func(client.CAStatus) bool { return true })
}

func (m *caMesh) await(what string, ok func(client.CAStatus) bool) (st client.CAStatus) {
	m.t.Helper()
	api := m.api()
	check.Within(m.t, check.Timeout, what, func() string {
		var err error
		if st, err = api.CAStatus(m.t.Context()); err != nil || !ok(st) {
			return fmt.Sprintf("%+v, %v", st.Rotation, err)
		}
		return ""
	})
	return st
}

// waitsFor returns when the rotation is in a phase, and waits for one thing only, whose description has a text.
func (m *caMesh) waitsFor(phase, text string) {
	m.t.Helper()
	m.await(phase+" waits for "+text, func(st client.CAStatus) bool {
		return st.Rotation.Phase == phase && len(st.Rotation.Waiting) == 1 && strings.Contains(fmt.Sprint(st.Rotation.Waiting), text)
	})
}

// finish runs a command of meshctl ca until the rotation has ended.
func (m *caMesh) finish(args ...string) client.CAStatus {
	m.t.Helper()
	m.meshctl(0, append([]string{"ca"}, args...)...)
	return m.await("the rotation ends", func(st client.CAStatus) bool { return st.Rotation.Phase == "done" && len(st.Roots) == 1 })
}

// carries waits until every host reaches the next one over a new connection.
func (m *caMesh) carries() {
	m.t.Helper()
	for _, h := range m.hosts {
		check.Within(m.t, check.Timeout, h.Name+" reaches the next host", func() string {
			if err := caOnce(h); err != nil {
				return err.Error()
			}
			return ""
		})
		h.answers("200", "http://"+caHTTP)
	}
}

func caPing(c net.Conn) error {
	_ = c.SetDeadline(time.Now().Add(check.Timeout))
	_, err := c.Write([]byte{1})
	if err == nil {
		_, err = io.ReadFull(c, make([]byte, 1))
	}
	return err
}

// caOnce is a request on a new connection. It needs a handshake whenever a certificate or a root has changed.
func caOnce(h *member) error {
	c, err := h.Dial(caEcho)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	return caPing(c)
}

func caSession(h *member) net.Conn {
	h.T.Helper()
	c := caMust(h.Dial(caEcho))
	h.T.Cleanup(func() { _ = c.Close() })
	if err := caPing(c); err != nil {
		h.T.Fatal(err)
	}
	return c
}

func caClient(h *member) *http.Client {
	return &http.Client{Timeout: check.Timeout, Transport: &http.Transport{
		DialContext: func(_ context.Context, _, address string) (net.Conn, error) { return h.Dial(address) },
	}}
}

func caGet(c *http.Client, url string) (string, error) {
	resp, err := c.Get(url)
	if err != nil {
		return "", err
	}
	defer func() { _ = resp.Body.Close() }()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", resp.Status, body)
	}
	return string(body), err
}

// count sums the series of all proxies that begin with a text.
func (m *caMesh) count(series string) (sum float64) {
	for _, h := range m.hosts {
		for line := range strings.Lines(caMust(caGet(caClient(h), "http://127.0.0.1:7491/metrics"))) {
			if fields := strings.Fields(line); strings.HasPrefix(line, series) && !strings.HasSuffix(line, " 0\n") {
				m.t.Log(h.Name, strings.TrimSpace(line))
				sum += caMust(strconv.ParseFloat(fields[len(fields)-1], 64))
			}
		}
	}
	return sum
}

// rejectedHandshakes counts failed handshakes, except those that the caller abandoned. That happens
// on a busy machine, and costs a retry. A rejected certificate is counted under its own reason.
func (m *caMesh) rejectedHandshakes() float64 {
	const series = "mesh_handshake_errors_total"
	abandoned := m.count(series+`{reason="closed"}`) + m.count(series+`{reason="timeout"}`)
	return m.count(series) - abandoned
}

// underLoad runs f under load, every tenth request on a new connection. None may fail, and no
// connection may be cut.
func (m *caMesh) underLoad(name string, f func()) {
	m.t.Helper()
	workers, rate := check.Size(12, 60), check.Size[time.Duration](100, 1000)
	handshakes, cuts := m.rejectedHandshakes(), m.count("mesh_connections_cut_total")
	ctx, stop := context.WithCancel(m.t.Context())
	var sent, failed atomic.Int64
	var group sync.WaitGroup
	defer group.Wait()
	defer stop()
	began, t := time.Now(), m.t
	for w := range workers {
		h := m.hosts[w%len(m.hosts)]
		group.Go(func() {
			pooled := caClient(h)
			defer pooled.CloseIdleConnections()
			for i := 0; ctx.Err() == nil; i++ {
				<-time.After(time.Until(began.Add(time.Duration(i*workers+w) * time.Second / rate)))
				var err error
				if (i+w)%10 == 0 {
					err = caOnce(h)
				} else {
					_, err = caGet(pooled, "http://"+caHTTP)
				}
				if sent.Add(1); err != nil && failed.Add(1) < 5 {
					t.Errorf("%s: from %s after %s: %v", name, h.Name, time.Since(began), err)
				}
			}
		})
	}
	f()
	stop()
	group.Wait()
	took := time.Since(began).Seconds()
	handshakes, cuts = m.rejectedHandshakes()-handshakes, m.count("mesh_connections_cut_total")-cuts
	t.Logf("%s: %d requests in %.1f s (%.0f/s), %d failed, %.0f handshake errors, %.0f connections cut",
		name, sent.Load(), took, float64(sent.Load())/took, failed.Load(), handshakes, cuts)
	if handshakes+cuts > 0 {
		t.Fail()
	}
}
