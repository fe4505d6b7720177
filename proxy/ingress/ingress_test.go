package ingress_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/ingress"
	"github.com/meshd/meshd/proxy/l7"
)

func listener(tb testing.TB, of gateway.Listener, limits gateway.PerClient) *ingress.Listener {
	tb.Helper()
	g, err := ingress.New(gateway.Gateway{Name: "edge", Listeners: []gateway.Listener{of}, PerClient: limits}, nil, nil)
	if err != nil {
		tb.Fatal(err)
	}
	return g.Listeners[0]
}

func peer(a, b, c byte) *ingress.Peer {
	return new(ingress.NewPeer(netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, a, b, c}), 1)))
}

// FuzzForwardedFor: nothing that a client writes changes what the proxies behind it have said.
func FuzzForwardedFor(f *testing.F) {
	byList := listener(f, gateway.Listener{TrustedProxies: gateway.Networks{"10.0.0.0/8", "198.51.100.1"}}, gateway.PerClient{})
	byHops := listener(f, gateway.Listener{TrustedProxies: gateway.Networks{"10.0.0.0/8"}, TrustedHops: 2}, gateway.PerClient{})
	for _, seed := range []string{"", "10.0.0.2", `"`, "[::1", ",,", "fe80::1%"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, claim string) {
		for _, l := range []*ingress.Listener{byList, byHops} {
			var ex l7.Exchange
			ex.Request.Fields.Add([]byte("x-forwarded-for"), []byte(claim+", 192.0.2.7,198.51.100.1"))
			ex.Request.Fields.Add([]byte("x_forwarded_for"), []byte(claim))
			var r ingress.Request
			if r.Begin(l, peer(0, 0, 1), &ex); r.Client.String() != "192.0.2.7" {
				t.Errorf("the client is %s", r.Client)
			}
		}
	})
}

func TestCrowdFreesNobody(t *testing.T) {
	t.Parallel()
	l := listener(t, gateway.Listener{}, gateway.PerClient{Connections: 1, NewConnections: traffic.Rate{Count: 2, Period: time.Hour}})
	visit := func(p *ingress.Peer) bool {
		defer p.Disconnect()
		return l.Connect(p) == ""
	}
	for n := range 2 {
		if !visit(peer(99, 0, 1)) {
			t.Fatalf("connection %d was refused", n)
		}
	}
	for n := range 200_000 { // three times what the table holds
		if !visit(peer(byte(n>>16), byte(n>>8), byte(n))) {
			t.Fatalf("client %d was refused", n)
		}
	}
	if visit(peer(99, 0, 1)) {
		t.Error("the limited client was forgotten")
	}
}

func TestPenalty(t *testing.T) {
	t.Parallel()
	l := listener(t, gateway.Listener{}, gateway.PerClient{})
	for n, want := range []ingress.Cause{"", "", ingress.Connections} {
		l.Penalize(peer(0, 0, 1))
		if got, other := l.Connect(peer(0, 0, 1)), l.Connect(peer(0, 0, 2)); got != want || other != "" {
			t.Errorf("after %d floods: %q, want %q; its neighbour: %q", n+1, got, want, other)
		}
	}
}

// TestErrorWithoutID: a client must not be given an empty ID to report, when the destination's proxy is Envoy.
func TestErrorWithoutID(t *testing.T) {
	t.Parallel()
	var r ingress.Request
	r.Begin(listener(t, gateway.Listener{}, gateway.PerClient{}), peer(0, 0, 1), &l7.Exchange{})
	r.Site = &ingress.Site{}
	from := l7.ResponseHead{Status: 403}
	from.Fields.Add([]byte(l7.FieldError), []byte("denied"))
	if got := r.Head(&from); len(got.Fields) > 0 || got.Length != int64(len("403 Forbidden\n")) {
		t.Errorf("%d fields, and a body of %d bytes", len(got.Fields), got.Length)
	}
}

func TestAnyIngressDomain(t *testing.T) {
	t.Parallel()
	spec := gateway.Gateway{Name: "edge", Listeners: []gateway.Listener{{Protocol: gateway.HTTP}}}
	for name, host := range map[string]string{"api": "api" + gateway.AnyIngressDomain, "shop": "*.example.com", "rest": gateway.AnyHost} {
		spec.Sites = append(spec.Sites, gateway.Site{Name: name, Hosts: []string{host}, Service: name})
	}
	g, err := ingress.New(spec, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	for host, want := range map[string]string{
		"api.ingress.consul": "api", "api.ingress.dc1.consul": "api", "api.ingress.example.com": "shop", "api.ingress": "rest", "my.api.ingress.consul": "rest", "": "rest",
	} {
		if got := g.Listeners[0].Site(host).Name; got != want {
			t.Errorf("%q: got site %s, want %s", host, got, want)
		}
	}
}
