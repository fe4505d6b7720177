//go:build integration

package incidents_test

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	portalHost = "portal.example.com"
	// portalManifest has a placeholder for a harmless setting, and one for a password hash.
	portalManifest = `gateway "portal" {
		listeners = [
			{ name = "http", port = 8080, protocol = "http" },
			{ name = "tls", port = 8443, protocol = "passthrough" },
		]
		site "portal" {
			hosts          = ["portal.example.com"]
			max_body_bytes = %d
			rules          = [{ match = { path = "/products" }, to = [{ service = "storefront" }] }]
			access = [
				{ paths = ["/products"], basic_auth = { users = { ann = %q } } },
				{ paths = ["/admin"], allow = ["192.0.2.0/24"] },
			]
		}
		site "vault" {
			hosts     = ["vault.example.com"]
			listeners = ["tls"]
			service   = "storefront"
		}
	}
	intention "portal" "storefront" { action = "allow" }`
	// portalNight is how long the portal's visitors are active, and then absent.
	portalNight = 40 * time.Second
)

// A portal is a second gateway, whose scanner is much busier than its visitors, and shares their address.
type portal struct {
	m              *mesh
	client         *http.Client
	password, hash string
	changes        int
	served, probes atomic.Int64
}

func (m *mesh) runPortal() *portal {
	front := m.hosts[gatewayHost].Machine

	// Whatever the hostname, every connection goes to the gateway.
	transport := &http.Transport{
		// An idle connection for each random hostname would reach per_client.connections, and lock out the visitors.
		MaxIdleConns:    16,
		TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12},
		DialContext: func(_ context.Context, _, address string) (net.Conn, error) {
			_, port, _ := net.SplitHostPort(address)
			return front.Dial(net.JoinHostPort("127.0.0.1", port))
		},
	}
	m.t.Cleanup(transport.CloseIdleConnections)

	p := &portal{m: m, client: &http.Client{Transport: transport}, password: rand.Text()}
	p.hash = string(check.Must(bcrypt.GenerateFromPassword([]byte(p.password), bcrypt.DefaultCost)))
	p.change()
	front.Write("service \"portal\" {\n  gateway {}\n}\n", 0o600, "services.d", "portal.hcl")
	m.poll("the portal serves a visitor", func() string {
		if !p.visit(m.t.Context()) {
			return "the request failed"
		}
		return ""
	})

	background(m.t, p.sendTraffic)

	return p
}

// change makes a change to the portal's site that affects no client.
func (p *portal) change() {
	p.changes++
	p.m.apply(fmt.Sprintf(portalManifest, 1<<20+p.changes, p.hash))
}

func (p *portal) get(ctx context.Context, url string) (ok bool) {
	resp, err := p.client.Do(check.Must(http.NewRequestWithContext(ctx, http.MethodGet, url, nil)))
	if err != nil {
		return false
	}
	_, _ = io.Copy(io.Discard, resp.Body)
	_ = resp.Body.Close()

	return resp.StatusCode == http.StatusOK
}

func (p *portal) visit(ctx context.Context) bool {
	return p.get(ctx, "http://ann:"+p.password+"@"+portalHost+":8080/products")
}

func (p *portal) sendTraffic(ctx context.Context) {
	const site = portalHost + ":8080"
	start := time.Now()

	for round := 0; ctx.Err() == nil; round++ {
		day := time.Since(start)/portalNight%2 == 0
		if day && round%2 == 0 && p.visit(ctx) {
			p.served.Add(1)
		}

		word := strings.ToLower(rand.Text())
		urls := []string{
			"http://" + word + ".test:8080/products", "https://" + word + ".test:8443/", "http://" + portalHost + ":8443/",
			"http://" + site + "/" + word, "http://" + site + "/admin/" + word, "http://" + site + "/products",
		}
		if round%6 == 0 { // more guesses would lock out the visitors
			urls = append(urls, "http://ann:"+word+"@"+site+"/products")
		}

		for _, url := range urls {
			p.get(ctx, url)
			p.probes.Add(1)
		}

		<-time.After(500 * time.Millisecond)
	}
}

// verify checks that the scan was recorded, in a fixed number of rows, and not as a regression.
func (p *portal) verify() {
	t := p.m.t
	report := check.Must(p.m.api.Flows(t.Context(), flow.Window{By: flow.BySite, Source: "portal"}))

	got := map[flow.SiteResult]uint64{}
	for _, f := range report.Flows {
		got[f.Site] += f.Calls()
	}
	t.Logf("the portal served %d visits during %d probes and %d changes: %v", p.served.Load(), p.probes.Load(), p.changes, got)

	want := []flow.SiteResult{
		{Name: "portal"},
		{Rejection: "no-site"},
		{Rejection: "handshake"},
		{Name: "portal", Rejection: "no-rule"},
		{Name: "portal", Rejection: "address"},
		{Name: "portal", Rejection: "password"},
	}
	for _, result := range want {
		if got[result] == 0 {
			t.Errorf("the portal's traffic lacks %+v", result)
		}
	}
	if len(report.Flows) != len(want) || p.served.Load() == 0 {
		t.Errorf("want visits, and %d rows instead of %d", len(want), len(report.Flows))
	}
}

// setShopHost changes the hostname of the shop's site, whose customers request 127.0.0.1.
func (m *mesh) setShopHost(host string) {
	m.apply(fmt.Sprintf(`gateway "edge" {
		listeners = [{ name = "http", port = %d, protocol = "http" }]
		sites     = [{ name = "shop", hosts = [%q], service = "storefront" }]
	}`, gatewayPort, host))
}
