//go:build integration

package terraform_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// scenarios starts the services and callers of every scenario.
func (w *liveSite) scenarios() []scenario {
	return []scenario{
		w.intentions(), w.labels(), w.namespaces(), w.nodes(), w.services(), w.protocols(), w.servicePolicies(), w.routes(),
		w.rollouts(), w.gateways(), w.egresses(), w.jwtProviders(), w.federations(), w.peers(), w.unrelated(),
	}
}

func (w *liveSite) intentions() scenario {
	serve(w.apps, "db", "")

	return scenario{
		fixed: w.connect("backup", "db"), start: w.connect("web", "db") + allow("*", "db"),
		steps: []step{{client.KindIntention, allow("*", "db"), ""}, {client.KindIntention, "", "web"}},
	}
}

func (w *liveSite) labels() scenario {
	serve(w.apps, "cards", "")
	w.connect("checkout", "cards")
	w.connect("refunds", "cards")

	label := func(services string) string { return block(client.KindLabel, "pci", "services = "+services) }

	return scenario{
		fixed: allow("label:pci", "cards"), start: label(`["checkout", "refunds", "idle"]`),
		steps: []step{{client.KindLabel, label(`["checkout", "refunds"]`), ""}, {client.KindLabel, label(`["checkout"]`), "refunds"}},
	}
}

func (w *liveSite) namespaces() scenario {
	serve(w.apps, "cart", `namespace = "shop"`)
	w.connect("storefront", "shop/cart")

	observed := func(d time.Duration) string {
		return block(client.KindNamespace, "shop", fmt.Sprintf("observe = { until = %q }", time.Now().Add(d).UTC().Format(time.RFC3339)))
	}

	return scenario{
		start: observed(time.Hour),
		steps: []step{{client.KindNamespace, observed(2 * time.Hour), ""}, {client.KindNamespace, block(client.KindNamespace, "shop"), "storefront"}},
	}
}

func (w *liveSite) nodes() scenario {
	serve(w.mesh.Join("single", meshtest.HostConfig{Services: []string{"search", "idle"}}), "search", "")

	node := func(services string) string { return block(client.KindNode, "single", "services = "+services) }

	return scenario{
		fixed: w.connect("finder", "search"), start: node(`["search", "idle"]`),
		steps: []step{{client.KindNode, node(`["search"]`), ""}, {client.KindNode, node(`["idle"]`), "finder"}},
	}
}

// services declares a port as HTTP, although its caller speaks another protocol.
func (w *liveSite) services() scenario {
	const ping = "PING\r\n\r\n"

	listener := w.apps.Machine.Listen("127.0.0.1:0")
	go accept(listener, func(conn net.Conn) { _, _ = io.Copy(conn, conn) })

	w.apps.DefineService("stock", fmt.Sprintf("port = %d\nprotocol = \"tcp\"", netip.MustParseAddrPort(listener.Addr().String()).Port()))
	address := strings.TrimPrefix(w.callers.DefineCaller("picker", "stock"), "http://")

	w.calls["picker"] = func() error {
		conn, err := net.Dial("tcp", address)
		if err != nil {
			return err
		}
		defer conn.Close() //nolint:errcheck // the response decides

		_ = conn.SetDeadline(time.Now().Add(5 * time.Second))
		_, _ = io.WriteString(conn, ping) // the read reports a failure

		response := make([]byte, len(ping))
		if _, err := io.ReadFull(conn, response); err != nil || string(response) == ping {
			return err
		}

		return fmt.Errorf("the response is %q", response)
	}

	service := func(protocol, owner string) string {
		return block(client.KindService, "stock", fmt.Sprintf("owner = %q\nport \"default\" { protocol = %q }", owner, protocol))
	}

	return scenario{
		fixed: allow("picker", "stock"), start: service("tcp", "a"),
		steps: []step{{client.KindService, service("tcp", "b"), ""}, {client.KindService, service("http", "b"), "picker"}},
	}
}

// protocols changes a record to TCP. HTTP rules keep working, because the instance still declares HTTP.
func (w *liveSite) protocols() scenario {
	serve(w.apps, "reports", "")
	w.connect("analyst", "reports")

	service := func(protocol string) string {
		return block(client.KindService, "reports", fmt.Sprintf(`port "default" { protocol = %q }`, protocol))
	}

	return scenario{
		fixed: `intention "analyst" "reports" { rules = [{ action = "allow", methods = ["GET"] }] }`, start: service("http"),
		steps: []step{{client.KindService, service("tcp"), ""}},
	}
}

const (
	version1 = `meta = { version = "v1" }`
	subsets  = `subsets = { v1 = { version = "v1" }, empty = { version = "v0" } }`
)

func (w *liveSite) servicePolicies() scenario {
	serve(w.apps, "prices", version1)

	policy := func(subset string) string {
		return block(client.KindServicePolicy, "prices", subsets, fmt.Sprintf("default_subset = %q", subset))
	}

	return scenario{
		fixed: w.connect("quotes", "prices"),
		steps: []step{{client.KindServicePolicy, policy("v1"), ""}, {client.KindServicePolicy, policy("empty"), "quotes"}},
	}
}

func (w *liveSite) routes() scenario {
	serve(w.apps, "orders", version1)

	route := func(subset string) string {
		return block(client.KindRoute, "orders", fmt.Sprintf("rules = [{ to = [{ subset = %q }] }]", subset))
	}

	return scenario{
		fixed: w.connect("billing", "orders") + block(client.KindServicePolicy, "orders", subsets),
		steps: []step{{client.KindRoute, route("v1"), ""}, {client.KindRoute, route("empty"), "billing"}},
	}
}

// rollouts deletes a rollout, which sends the calls back to a subset whose instances are gone.
func (w *liveSite) rollouts() scenario {
	serve(w.apps, "mail", version1)

	rollout := func(every string) string {
		return block(client.KindRollout, "mail", `to = { version = "v1" }`, fmt.Sprintf("every = %q", every))
	}

	return scenario{
		fixed: w.connect("signup", "mail") + block(client.KindServicePolicy, "mail", subsets, `default_subset = "empty"`), start: rollout("1s"),
		steps: []step{{client.KindRollout, rollout("2s"), ""}, {client.KindRollout, "", "signup"}},
	}
}

func (w *liveSite) gateways() scenario {
	port := ports.Free(w.t)

	serve(w.apps, "blog", "")
	serve(w.apps, "admin", "")
	w.callers.DefineService("edge", `gateway { address = "127.0.0.1" }`)
	w.call("edge", fmt.Sprint("http://127.0.0.1:", port), &http.Transport{}, nil)

	gateway := func(service, setting string) string {
		return block(client.KindGateway, "edge", fmt.Sprintf(`listeners = [{ name = "http", port = %d, protocol = "http" }]`, port),
			fmt.Sprintf("site \"all\" {\nhosts = [\"*\"]\nservice = %q\n%s\n}", service, setting))
	}

	return scenario{
		fixed: allow("edge", "blog"), start: gateway("blog", ""),
		steps: []step{{client.KindGateway, gateway("blog", "max_body_bytes = 1000000"), ""}, {client.KindGateway, gateway("admin", ""), "edge"}},
	}
}

func (w *liveSite) egresses() scenario {
	proxyPort, port := ports.Free(w.t), w.apps.Serve(meshtest.Respond("external"))

	w.callers.DefineService("crawler", fmt.Sprintf("forward_proxy { port = %d }\nworkload { user = \"%d\" }", proxyPort, os.Getuid()))

	proxy := http.ProxyURL(&url.URL{Scheme: "http", Host: fmt.Sprint("127.0.0.1:", proxyPort)})
	w.call("crawler", fmt.Sprint("http://127.0.0.1:", port), &http.Transport{Proxy: proxy}, nil)

	rule := func(more string) string {
		return block(client.KindEgress, "127.0.0.1", `service = "external"`, `addresses = ["127.0.0.1"]`, fmt.Sprintf("ports = [%d%s]", port, more))
	}

	return scenario{
		fixed: allow("crawler", "external"), start: rule(""),
		steps: []step{{client.KindEgress, rule(", 443"), ""}, {client.KindEgress, "", "crawler"}},
	}
}

func (w *liveSite) jwtProviders() scenario {
	signer := attesttest.SharedSigner("sso")
	token := signer.JWT(attesttest.Claims{"iss": "sso", "aud": "profile", "exp": time.Now().Add(time.Hour).Unix()})

	serve(w.apps, "profile", "")
	w.call("portal", w.callers.DefineCaller("portal", "profile"), &http.Transport{}, http.Header{"Authorization": {"Bearer " + token}})

	provider := func(issuer, skew string) string {
		return block(client.KindJWTProvider, "sso", fmt.Sprintf("issuer = %q\nclock_skew = %q\njwks = %q", issuer, skew, signer.JWKS()))
	}

	return scenario{
		fixed: "intention \"portal\" \"profile\" {\naction = \"allow\"\njwt = { provider = \"sso\", audiences = [\"profile\"] }\n}",
		start: provider("sso", "30s"),
		steps: []step{{client.KindJWTProvider, provider("sso", "40s"), ""}, {client.KindJWTProvider, provider("other", "40s"), "portal"}},
	}
}

func (w *liveSite) federations() scenario {
	authority, guest := check.Must(agenttest.NewAuthority()), spiffe.Service("partner.test", "default", "guest")

	serve(w.apps, "lobby", "")
	w.call(guest.String(), "https://"+w.apps.MeshAddress(), &http.Transport{TLSClientConfig: &tls.Config{
		ServerName: "default.lobby.lobby.default.mesh", NextProtos: []string{"http/1.1"},
		Certificates:       []tls.Certificate{*check.Must(authority.Leaf(guest, time.Hour)).TLS()},
		InsecureSkipVerify: true, // only the proxy's decision matters
	}}, nil)

	federation := func(name string) string {
		return block(client.KindFederation, name, fmt.Sprintf("bundle = %q", check.Must(authority.Bundle()).PEM(agenttest.TrustDomain)))
	}

	return scenario{
		fixed: allow(guest.String(), "lobby"), start: federation("partner.test") + federation("idle.test"),
		steps: []step{{client.KindFederation, federation("partner.test"), ""}, {client.KindFederation, "", guest.String()}},
	}
}

// peers has a call in each direction. Deleting the export cuts the incoming one, and deleting the peer mesh cuts the other.
func (w *liveSite) peers() scenario {
	const direct = `direct = ["127.0.0.0/8"]`

	other := w.mesh.StartNeighbor("b", meshtest.Config{Programs: cluster.Programs()})
	w.mesh.Peer("home", other, "b")

	host := other.Join("remote", meshtest.HostConfig{})
	serve(host, "archive", "")
	other.Apply(block(client.KindPeer, "home", direct) + block(client.KindExport, "archive", `to = ["home"]`) + allow("home:uploader", "archive"))
	w.connect("uploader", "b:archive")

	serve(w.apps, "ledger", "")
	w.call("b:replica", host.DefineCaller("replica", "home:ledger"), &http.Transport{}, nil)

	peer, access := block(client.KindPeer, "b", direct), allow("b:replica", "ledger")
	exported := func(name string) string { return block(client.KindExport, name, `to = ["b"]`) }

	return scenario{
		start: peer + access + exported("ledger") + exported("idle"),
		steps: []step{
			{client.KindExport, peer + access + exported("ledger"), ""},
			{client.KindExport, peer + access, "b:replica"},
			{client.KindPeer, block(client.KindPeer, "b", `direct = ["127.0.0.0/8", "10.9.0.0/16"]`), ""},
			{client.KindPeer, "", "uploader"},
		},
	}
}

// adoptions moves a service with two direct callers into the mesh. Only one of them has an intention.
func (w *liveSite) adoptions() scenario {
	const port = 8080

	server := &http.Server{Handler: meshtest.Respond("legacy")}
	listener := w.apps.Machine.Listen(fmt.Sprint(":", port))
	go func() { _ = server.Serve(listener) }() // returns when the listener is closed

	w.apps.DefineService("legacy", fmt.Sprintf("adoptable = true\nport = %d\nprotocol = \"http\"", port))
	address := fmt.Sprint(w.apps.Machine.Address, ":", port)

	for caller, user := range map[string]int{"web": 61001, "cron": 61002} {
		dial := func(ctx context.Context, network, to string) (conn net.Conn, err error) {
			w.callers.Machine.Inside(func() {
				_ = unix.Setfsuid(user) // affects only this thread, which exits with the function
				conn, err = new(net.Dialer).DialContext(ctx, network, to)
			})

			return conn, err
		}

		w.callers.DefineService(caller, fmt.Sprintf(`workload { user = "%d" }`, user))
		w.call(caller, "http://"+address, &http.Transport{DialContext: dial}, nil)
	}

	w.apps.Meshctl("capture", "on", "--confirm", "0s")
	w.callers.Meshctl("capture", "on", "--confirm", "0s")

	adoption := func(stage string) string {
		return block(client.KindAdoption, "legacy", fmt.Sprintf("stage = %q\naddresses = [{ address = %q, node = \"apps\" }]", stage, address))
	}

	return scenario{
		fixed: allow("web", "legacy"), start: adoption("seen"),
		steps: []step{{client.KindAdoption, adoption("routed"), ""}, {client.KindAdoption, adoption("enforced"), "cron"}},
	}
}

// unrelated changes the kinds in withoutHarmfulStep.
func (w *liveSite) unrelated() scenario {
	var s scenario

	manifest := ""

	for _, one := range []step{
		{kind: client.KindPolicy, manifest: block(client.KindPolicy, "viewer", `rules = [{ kinds = ["operator"], verbs = ["read"] }]`)},
		{kind: client.KindRole, manifest: block(client.KindRole, "viewers", `policies = ["viewer"]`)},
		{kind: client.KindJoinRule, manifest: block(client.KindJoinRule, "ci", `node = "{sub}"`, `match = { repository_id = "74" }`,
			fmt.Sprintf(`jwt = { issuer = "https://ci.test", audience = "mesh", jwks = %q }`, attesttest.SharedSigner("sso").JWKS()))},
	} {
		manifest += one.manifest
		s.steps = append(s.steps, step{kind: one.kind, manifest: manifest})
	}

	return s
}
