//go:build integration

package verdicts_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const (
	firstUpstreamPort = 9000
	workersPerService = 4
	betweenCalls      = time.Second
)

// A site is a mesh in which the service web calls two services for each fault.
type site struct {
	*meshtest.Mesh
	t        *testing.T
	caller   *meshtest.Host
	hosts    map[string]*meshtest.Host // by fault
	services []*service
}

// A service has one instance of version v1, and one of v2. Its fault affects both.
type service struct {
	name, protocol, url string
	fault               fault
	want                string
	listeners           []net.Listener

	broken atomic.Bool
	// succeeded counts the calls that got the right response, as the callers saw it.
	succeeded atomic.Int64
	// affected counts the workers that have started a call since the fault.
	affected atomic.Int64
}

func newSite(t *testing.T) *site {
	t.Helper()

	m := &site{Mesh: meshtest.Start(t, meshtest.Config{Namespaces: true, DefaultPorts: true}), t: t, hosts: map[string]*meshtest.Host{}}
	m.Meshctl("intention", "allow", "web", "*")
	m.caller = m.Join("caller", meshtest.HostConfig{})
	shared := m.Join("shared", meshtest.HostConfig{})

	var upstreams strings.Builder
	for i, f := range faults {
		m.hosts[f.name] = shared
		if f.breakHost != nil {
			m.hosts[f.name] = m.Join(fmt.Sprint("host", i), meshtest.HostConfig{})
		}

		for _, s := range []*service{{protocol: "http", want: f.onHTTP}, {protocol: "tcp", want: f.onTCP}} {
			port := firstUpstreamPort + len(m.services)
			s.name = f.name + "-" + s.protocol
			s.fault = f
			s.url = fmt.Sprint("http://127.0.0.1:", port)
			s.deploy(m.hosts[f.name])

			m.services = append(m.services, s)
			fmt.Fprintf(&upstreams, "upstream %q { local_port = %d }\n", s.name, port)
		}
	}

	for _, s := range m.services {
		m.AwaitOutput(`"healthy": 2`, "get", "service", s.name, "-o", "json")
	}

	m.caller.DefineService("web", upstreams.String())
	m.AwaitOutput("passing", "instances", "web")
	m.MeshctlWait("intention", "allow", "web", "control-http")

	return m
}

const instanceHCL = `service %[1]q {
  id       = %[2]q
  port     = %[3]d
  protocol = %[4]q
  meta     = { version = %[2]q }
}
`

func (s *service) deploy(host *meshtest.Host) {
	for _, version := range []string{"v1", "v2"} {
		listener := host.Machine.Listen("127.0.0.1:0")
		s.listeners = append(s.listeners, listener)
		go s.serve(listener)

		port := netip.MustParseAddrPort(listener.Addr().String()).Port()
		host.Machine.Write(fmt.Sprintf(instanceHCL, s.name, version, port, s.protocol), 0o600, "services.d", s.name+version+".hcl")
	}
}

func (s *service) serve(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}

		go func() {
			defer conn.Close() //nolint:errcheck // the other side may have closed it

			if _, err := http.ReadRequest(bufio.NewReader(conn)); err != nil {
				return
			}

			respond := send(okResponse)
			if s.broken.Load() && s.fault.respond != nil {
				respond = s.fault.respond
			}
			respond(conn.(*net.TCPConn)) //nolint:errcheck // the listener is TCP
		}()
	}
}

func (s *service) stopListening() {
	for _, listener := range s.listeners {
		_ = listener.Close()
	}
}

// startCalls calls every service until the test ends.
func (m *site) startCalls() {
	web := m.caller.Client(&http.Transport{DisableKeepAlives: true})
	web.Timeout = 0

	var workers sync.WaitGroup
	m.t.Cleanup(workers.Wait)

	for _, s := range m.services {
		for range workersPerService {
			workers.Go(func() { s.keepCalling(m.t.Context(), web) })
		}
	}
}

func (s *service) keepCalling(ctx context.Context, web *http.Client) {
	noteFault := sync.OnceFunc(func() { s.affected.Add(1) })

	for {
		caller := *web
		if s.broken.Load() {
			caller.Timeout = s.fault.timeout
			noteFault()
		}

		if s.call(ctx, &caller) {
			s.succeeded.Add(1)
		}

		select {
		case <-ctx.Done():
			return
		case <-time.After(betweenCalls):
		}
	}
}

func (s *service) call(ctx context.Context, web *http.Client) bool {
	response, err := web.Do(check.Must(http.NewRequestWithContext(ctx, http.MethodGet, s.url, nil)))
	if err != nil {
		return false
	}
	defer response.Body.Close() //nolint:errcheck // only read

	body, err := io.ReadAll(response.Body)

	return err == nil && string(body) == "ok"
}

// startFaults applies every fault.
func (m *site) startFaults() {
	for _, s := range m.services {
		s.broken.Store(true)
	}

	// A call without a timeout that is still in progress would block its worker.
	for _, s := range m.services {
		if s.fault.breakHost != nil {
			check.Eventually(m.t, "the callers of "+s.name+" use their timeout", func() bool { return s.affected.Load() == workersPerService })
		}
	}

	for _, s := range m.services {
		if s.fault.breakService != nil {
			s.fault.breakService(m, s)
		}
	}

	for _, f := range faults {
		if f.breakHost != nil {
			f.breakHost(m, m.hosts[f.name])
		}
	}
}
