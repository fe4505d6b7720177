package dataplane_test

import (
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

// sharedMesh is a mesh for HTTP/1.1 whose caller is made to share a link. Its application streams a byte for each tick at /stream, and
// otherwise echoes the request's body. It reports in a header whether the request was on a channel, which is accurate as long as no
// other request is in progress.
type sharedMesh struct {
	*mesh
	client *http.Client
	pace   ticks
	finish func() // ends the streams
}

func newSharedMesh(t *testing.T) *sharedMesh {
	t.Helper()
	m := &sharedMesh{client: clientOf(t, false), pace: make(ticks, 1)}
	var destination atomic.Pointer[dataplane.Plane]
	app := serveHTTP(t, func(w http.ResponseWriter, r *http.Request) {
		_, busy := dataplane.Channels(destination.Load())
		if w.Header().Set("Channels", fmt.Sprint(busy)); r.URL.Path == "/stream" {
			m.pace.handle(w, r)
		} else {
			repeats(w, r)
		}
	})
	m.mesh = newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{app}, intention: allow(), limits: slowMachine})
	destination.Store(m.b.plane)
	dataplane.AssumeShortPaths(m.a.plane)
	m.finish = sync.OnceFunc(func() { close(m.pace) })
	t.Cleanup(m.finish)
	return m
}

// send sends a request while the caller wants to share, and reports whether it was on a channel.
func (m *sharedMesh) send(t *testing.T, path, body string, header http.Header) (res *http.Response, shared bool) {
	t.Helper()
	check.Eventually(t, "the earlier requests have ended", func() bool {
		_, busy := dataplane.Channels(m.b.plane)
		return busy == 0
	})
	dataplane.Share(m.a.plane)
	req := check.Must(http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+m.upstream+path, strings.NewReader(body)))
	if header != nil {
		req.Header = header
	}
	res = check.Must(m.client.Do(req))
	t.Cleanup(func() { _ = res.Body.Close() })
	return res, res.Header.Get("Channels") == "1"
}

// echo is send for a complete exchange.
func (m *sharedMesh) echo(t *testing.T, body string, header http.Header) (shared bool) {
	t.Helper()
	res, shared := m.send(t, "/", body, header) //nolint:bodyclose // in the cleanup
	if got, err := io.ReadAll(res.Body); string(got) != body || err != nil {
		t.Fatalf("got %s with %.40q, %v, want %.40q", res.Status, got, err, body)
	}
	return shared
}

// warm leaves an idle channel.
func (m *sharedMesh) warm(t *testing.T) {
	t.Helper()
	check.Eventually(t, "a request is on a channel", func() bool { return m.echo(t, "warm", nil) })
}

// stream starts a response on a channel, and returns its body.
func (m *sharedMesh) stream(t *testing.T) io.Reader {
	t.Helper()
	m.warm(t)
	res, shared := m.send(t, "/stream", "", nil) //nolint:bodyclose // in the cleanup
	if !shared {
		t.Fatal("the stream isn't on a channel")
	}
	m.tick(t, res.Body)
	return res.Body
}

func (m *sharedMesh) tick(t *testing.T, body io.Reader) {
	t.Helper()
	m.pace <- struct{}{}
	check.Must(io.ReadFull(body, make([]byte, 1)))
}

func TestOnlySmallExchangesAreShared(t *testing.T) {
	m := newSharedMesh(t)
	m.warm(t)
	same(t, "a large body is shared", m.echo(t, strings.Repeat("x", 40<<10), nil), false)
	same(t, "Expect is shared", m.echo(t, "x", http.Header{"Expect": {"100-continue"}}), false)
	same(t, "a small body is shared", m.echo(t, "x", nil), true)
	same(t, "NTLM is shared", m.echo(t, "x", http.Header{"Authorization": {"NTLM TlRMTVNTUAAB"}}), false)
	same(t, "links", dataplane.MultiplexedLinks(m.b.plane), 1)
}

func TestEachRequestOnAMultiplexedLinkIsAuthorized(t *testing.T) {
	m := newSharedMesh(t)
	m.intend(&intentions.Intention{Source: "web", Destination: "api", Rules: []intentions.Rule{
		{Action: intentions.Deny, PathPrefix: "/admin"}, {Action: intentions.Allow, PathPrefix: "/"},
	}})
	m.b.apply()
	m.warm(t)
	res, _ := m.send(t, "/admin", "", nil) //nolint:bodyclose // in the cleanup
	same(t, "status", res.StatusCode, http.StatusForbidden)
	check.Must(io.ReadAll(res.Body))
	same(t, "the next request is shared", m.echo(t, "allowed", nil), true)
}

func TestSharedResponsesReachTheirOwnClients(t *testing.T) {
	m := newSharedMesh(t)
	m.warm(t)
	var clients sync.WaitGroup
	for range 8 {
		c := clientOf(t, false)
		clients.Go(func() {
			for i := range 30 {
				dataplane.Share(m.a.plane)
				text := strings.Repeat(rand.Text(), 1+i*40)
				res, err := c.Post("http://"+m.upstream, "text/plain", strings.NewReader(text))
				if err != nil {
					t.Error(err)
					return
				}
				if i%5 > 0 { // otherwise, the client abandons the response
					if got, err := io.ReadAll(res.Body); string(got) != text || err != nil {
						t.Errorf("got %.26q, %v, want %.26q", got, err, text)
					}
				}
				_ = res.Body.Close()
			}
		})
	}
	clients.Wait()
}

func TestMultiplexedLinksAreCut(t *testing.T) {
	revoke := func(h, of *host) {
		h.plan.Bundle = h.plan.Bundle.Revoke(ca.KeyOf(of.keys[0].Chain()[0]))
		h.apply()
	}
	for name, change := range map[string]func(*sharedMesh){
		"a deny":                     func(m *sharedMesh) { m.intend(deny()); m.b.apply() },
		"the caller is revoked":      func(m *sharedMesh) { revoke(m.b, m.a) },
		"the destination is revoked": func(m *sharedMesh) { revoke(m.a, m.b) },
		"the caller's root is gone":  func(m *sharedMesh) { m.b.plan.Bundle = newAuthority(t, trustDomain).bundle(t); m.b.apply() },
		"the certificates expire":    func(m *sharedMesh) { m.b.later(2 * time.Hour) },
	} {
		t.Run(name, func(t *testing.T) {
			m := newSharedMesh(t)
			body := m.stream(t)
			change(m)
			if _, err := io.ReadAll(body); err == nil || isClientTimeout(err) {
				t.Errorf("the stream ended with %v, want a reset", err)
			}
			check.Eventually(t, "the link is closed", func() bool { return dataplane.MultiplexedLinks(m.b.plane) == 0 })
		})
	}
}

func isClientTimeout(err error) bool {
	timeout, ok := errors.AsType[net.Error](err)
	return ok && timeout.Timeout()
}

func TestMultiplexedLinkFollowsRenewals(t *testing.T) {
	m := newSharedMesh(t)
	m.issue(m.ca, firstLife)
	body := m.stream(t)
	m.renew(m.ca)
	m.a.later(pastFirst)
	m.b.later(pastFirst)
	m.tick(t, body)
}

func TestDrainClosesMultiplexedLinks(t *testing.T) {
	m := newSharedMesh(t)
	body := m.stream(t)
	m.b.plane.StopAccepting()
	check.Eventually(t, "the caller closes its idle channels", func() bool {
		open, _ := dataplane.Channels(m.b.plane)
		return open == 1
	})
	m.tick(t, body)
	drained := make(chan dataplane.Drained, 1)
	go func() { drained <- m.b.plane.Drain(soon(t, check.Timeout), soon(t, 0)) }()
	m.finish()
	check.Must(io.ReadAll(body))
	same(t, "cut", (<-drained).Cut, 0)
	same(t, "links", dataplane.MultiplexedLinks(m.b.plane), 0)
}

func TestChannelsLeaveRoomForConnections(t *testing.T) {
	m := newSharedMesh(t)
	m.b.plan.Limits.Connections = 4 // a connection and the link take half
	m.b.apply()
	for range 20 {
		same(t, "shared", m.echo(t, "not lost", nil), false)
	}
	same(t, "refused connections", m.b.metric("mesh_connections_refused_total"), 0)
}

// TestEnvoyGetsNoMultiplexedLink uses crypto/tls and net/http as a stand-in for Envoy.
func TestEnvoyGetsNoMultiplexedLink(t *testing.T) {
	m := newSharedMesh(t)
	var offers atomic.Int32
	listener := check.Must(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{
		NextProtos: []string{"http/1.1"}, ClientAuth: tls.RequireAnyClientCert,
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			if hello.SupportedProtos[0] == "mesh-link-mux" {
				offers.Add(1)
			}
			return m.b.keys[0].TLS(), nil
		},
	}))
	envoy := &http.Server{Handler: http.HandlerFunc(repeats)}
	go func() { _ = envoy.Serve(listener) }()
	t.Cleanup(func() { _ = envoy.Close() })
	m.a.plan.Clusters[0].Endpoints[0].Address = listener.Addr().String()
	m.a.apply()
	check.Eventually(t, "the caller has tried to share", func() bool { return !m.echo(t, "served", nil) && offers.Load() > 0 })
	for range 20 {
		m.echo(t, "still served", nil)
	}
	same(t, "attempts to share", offers.Load(), 1)
}
