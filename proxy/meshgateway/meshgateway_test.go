package meshgateway_test

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/meshgateway"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
	"github.com/meshd/meshd/tests/testutil/check"
)

const exportedName = "default.api.api.default.mesh"

// site is one gateway, and a stand-in for the proxy behind it.
type site struct {
	*meshgateway.Gateway
	authority *agenttest.Authority
	plan      proxy.Config
	dialer    *dial.Dialer
	hellos    atomic.Int32 // that reached the proxy
}

func (s *site) id(service string) spiffe.ID {
	return spiffe.Service(s.plan.TrustDomain, "default", service)
}

func (s *site) leaf(id spiffe.ID) (*tls.Certificate, error) {
	return check.Must(s.authority.Leaf(id, time.Hour)).TLS(), nil
}

func (s *site) apply() { s.Apply(s.plan, s.leaf, 1000) }

func serve(t *testing.T, handle func(*sock.Conn)) string {
	t.Helper()
	l := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	t.Cleanup(func() { _ = l.Close() })
	go func() {
		for conn, err := l.AcceptTCP(); err == nil; conn, err = l.AcceptTCP() {
			go func(conn *sock.Conn) { handle(conn); _ = conn.Close() }(sock.New(conn))
		}
	}()
	return l.Addr().String()
}

func newSite(t *testing.T, domain, other string) *site {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	s := &site{authority: check.Must(agenttest.NewAuthority()), dialer: &dial.Dialer{Log: log, Timeout: 5 * time.Second}, plan: proxy.Config{TrustDomain: domain}}
	s.Gateway, s.plan.Bundle = meshgateway.New(log, prometheus.NewRegistry(), s.dialer), check.Must(ca.NewBundle(domain, check.Must(s.authority.Bundle()).Roots(agenttest.TrustDomain)...))
	own, api := s.id("gateway"), check.Must(s.leaf(s.id("api")))
	inner := serve(t, func(socket *sock.Conn) {
		conn := tls.Server(socket, &tls.Config{GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { s.hellos.Add(1); return api, nil }})
		_, _ = io.Copy(conn, conn)
	})
	port := serve(t, func(socket *sock.Conn) {
		if conn, cs, err := tlsrecord.Server(t.Context(), socket, s.TLS(own)); err == nil {
			s.Serve(t.Context(), own, socket, conn, cs)
		}
	})
	s.plan.Exports = []proxy.Export{
		{To: []string{other}, Endpoints: []proxy.Endpoint{{Node: "vm", ServerName: exportedName, Address: inner}}},
		{To: []string{"third"}, Endpoints: []proxy.Endpoint{{Node: "vm", ServerName: "private", Address: inner}}},
	}
	s.plan.Peers = []proxy.Peer{{
		Name: other, TrustDomain: other, Gateway: own, Gateways: []string{port}, Link: &proxy.Link{Node: "gw", Gateway: spiffe.Service(other, "default", "gateway")},
	}}
	var group sync.WaitGroup
	group.Go(func() { s.Run(t.Context()) })
	t.Cleanup(group.Wait)
	return s
}

// slowly passes on what it reads after a delay, as a long line does.
func slowly(dst, src net.Conn, delay time.Duration) {
	line := make(chan func(), 64)
	go func() {
		for deliver := range line {
			deliver()
		}
		_ = dst.Close()
	}()
	defer close(line)
	for {
		b := make([]byte, 4<<10)
		n, err := src.Read(b)
		if err != nil {
			return
		}
		due := time.After(delay)
		line <- func() { <-due; _, _ = dst.Write(b[:n]) }
	}
}

// relay forwards a connection to an address, with a delay in each direction.
func relay(near net.Conn, address string, delay time.Duration) {
	if far, err := net.Dial("tcp", address); err == nil {
		go slowly(near, far, delay)
		slowly(far, near, delay)
	}
}

// pairSites returns two sites whose plans aren't applied yet. Only b dials, and wan carries its links to a's address.
func pairSites(t *testing.T, wan func(link net.Conn, address string)) (a, b *site) {
	t.Helper()

	a, b = newSite(t, "a", "b"), newSite(t, "b", "a")
	a.plan.Bundle = a.plan.Bundle.Merge(b.plan.Bundle)
	b.plan.Bundle = a.plan.Bundle

	address := a.plan.Peers[0].Gateways[0]
	b.plan.Peers[0].Link.Dial = []string{serve(t, func(link *sock.Conn) { wan(link, address) })}

	return a, b
}

// newSites returns two running sites, of which only b dials.
func newSites(t *testing.T, delay time.Duration) (a, b *site) {
	t.Helper()

	a, b = pairSites(t, func(link net.Conn, address string) { relay(link, address, delay) })
	a.apply()
	b.apply()

	return a, b
}

// call asks the site's gateway for one name, and begins TLS with another.
func (s *site) call(ctx context.Context, as *tls.Certificate, asked, sent string) (net.Conn, error) {
	via := &s.plan.Peers[0]
	own := ca.ClientOptions{Leaf: func() (*tls.Certificate, error) { return as, nil }, Bundle: func() ca.Bundle { return s.plan.Bundle }}
	plain, err := new(meshgateway.Caller).Dial(ctx, s.dialer, via, own, meshgateway.Target{TrustDomain: via.TrustDomain, Node: "vm", ServerName: asked})
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { _ = plain.Close() })
	_ = plain.SetDeadline(time.Now().Add(check.Timeout))
	conn := tls.Client(plain, &tls.Config{ServerName: sent, InsecureSkipVerify: true})
	return conn, conn.Handshake()
}

func TestOnlyMembersReachOnlyExports(t *testing.T) {
	t.Parallel()
	a, b := newSites(t, 0)
	web := check.Must(a.leaf(a.id("web")))
	for name, row := range map[string]struct {
		as          *tls.Certificate
		asked, sent string
	}{
		"no certificate":            {&tls.Certificate{}, exportedName, exportedName},
		"our name by the peer's CA": {check.Must(b.leaf(a.id("web"))), exportedName, exportedName},
		"a service of the peer":     {check.Must(b.leaf(b.id("web"))), exportedName, exportedName},
		"the peer passing through":  {check.Must(b.leaf(b.id("gateway"))), exportedName, exportedName},
		"exported to another":       {web, "private", "private"},
		"not exported":              {web, "unknown", "unknown"},
		"another name inside":       {web, exportedName, "private"},
	} {
		if _, err := a.call(t.Context(), row.as, row.asked, row.sent); err == nil || b.hellos.Load() > 0 {
			t.Errorf("%s reaches a proxy", name)
		}
	}
	for _, revoker := range []string{"b", "a"} {
		a.plan.Bundle = a.plan.Bundle.Revoke(ca.KeyOf(web.Leaf).Within(revoker))
		a.apply()
		if _, err := a.call(t.Context(), web, exportedName, exportedName); (err == nil) != (revoker == "b") {
			t.Errorf("a key of a that %s has revoked: %v", revoker, err)
		}
	}
}

// A burst starts on the side that can't dial. The other side must dial all the missing links in parallel, because
// several rounds of handshakes over a slow WAN would outlast the calls.
func TestBurstDialsLinksInParallel(t *testing.T) {
	const burst = 40

	var dialed, pending atomic.Int32
	a, b := pairSites(t, func(link net.Conn, address string) {
		if dialed.Add(1) <= 2*meshgateway.MinSpare {
			relay(link, address, 0)
			return
		}

		// Later handshakes never finish, so there can be no second round.
		pending.Add(1)
		defer pending.Add(-1)
		_, _ = io.Copy(io.Discard, link)
	})

	var calls sync.WaitGroup
	t.Cleanup(calls.Wait)

	a.apply()
	via := a.plan.Peers[0]
	for range burst {
		calls.Go(func() { meshgateway.UseLink(t.Context(), a.Gateway, via) })
	}
	check.Eventually(t, "all calls are waiting", func() bool { return meshgateway.Waiting(a.Gateway, via) == burst })

	b.apply()
	check.Eventually(t, "a link is being dialed for each remaining call", func() bool {
		return pending.Load() >= burst-meshgateway.MinSpare
	})
}

// TestBurstAndRemoval needs more links than are spare, from the side that can't dial them. With FULL=1, the WAN's
// delay uses up most of the calls' timeout.
func TestBurstAndRemoval(t *testing.T) {
	a, b := newSites(t, check.Size(0, 450*time.Millisecond))
	web := check.Must(a.leaf(a.id("web")))

	var calls errgroup.Group
	conns := make([]net.Conn, check.Size(2*meshgateway.MinSpare, 40))
	for i := range conns {
		calls.Go(func() (err error) {
			conns[i], err = a.call(t.Context(), web, exportedName, exportedName)
			return err
		})
	}
	check.NoError(t, calls.Wait())

	b.plan.Peers = nil
	b.apply()
	for _, conn := range conns {
		if _, err := conn.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatalf("a connection outlives its peering: %v", err)
		}
	}
}

func TestDrainingGatewayCountsAndClosesItsSessions(t *testing.T) {
	a, b := newSites(t, 0)
	conn := check.Must(a.call(t.Context(), check.Must(a.leaf(a.id("web"))), exportedName, exportedName))

	if n := b.DialedSessions(); n != 1 {
		t.Errorf("the dialing gateway has %d sessions, want 1", n)
	}

	b.CloseBetween(time.Now(), time.Now().Add(time.Millisecond))
	b.Drain()

	if _, err := conn.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatalf("the connection outlives the deadline: %v", err)
	}
}
