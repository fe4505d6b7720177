//go:build integration

package incidents_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/internal/shop"
	"github.com/meshd/meshd/tests/testutil/check"
)

// An incident is one way to break the shop. Keep its name short, because it becomes part of socket paths.
type incident struct {
	name string
	// prepare, if set, runs before the warm-up and must leave the shop healthy.
	prepare func(*mesh)
	start   func(*mesh)
	want    cause
	// repair, if set, ends the incident. All alerts must then resolve, without blaming anything else in the meantime.
	repair func(*mesh)
}

var incidents = []incident{
	{
		name:   "dead-host",
		start:  func(m *mesh) { m.powerOff("app-2") },
		want:   cause{code: "node_stale", node: "app-2"},
		repair: func(m *mesh) { m.powerOn("app-2") },
	},
	{
		name:   "firewall",
		start:  func(m *mesh) { m.blockMeshPort("front-1", "app-1") },
		want:   cause{code: "port_blocked", node: "app-1", mentions: "front-1"},
		repair: func(m *mesh) { m.hosts["app-1"].sh("nft delete table ip fw") },
	},
	{
		name:   "denied",
		start:  func(m *mesh) { m.Meshctl("intention", "delete", "catalog", "inventory") },
		want:   cause{code: "denied", source: "catalog", service: "inventory"},
		repair: func(m *mesh) { m.Meshctl("intention", "allow", "catalog", "inventory") },
	},
	{
		name:   "slow-dependency",
		start:  func(m *mesh) { m.setFault("inventory", shop.Fault{Delay: 800 * time.Millisecond}) },
		want:   cause{code: "latency", service: "inventory"},
		repair: func(m *mesh) { m.setFault("inventory", shop.Fault{}) },
	},
	{
		name:   "slow-store",
		start:  func(m *mesh) { m.setFault("store", shop.Fault{Delay: 500 * time.Millisecond}) },
		want:   cause{code: "latency", service: "store"},
		repair: func(m *mesh) { m.setFault("store", shop.Fault{}) },
	},
	{
		// The limit is enough for the usual customers, so the cause is the traffic, not the change that set it.
		name:    "rate-limit",
		prepare: func(m *mesh) { m.apply(`service_policy "payments" { rate_limit = { total = "20/4s" } }`) },
		start: func(m *mesh) {
			for range 5 { // each curl waits for its responses, so a single one might not reach the limit
				m.hosts[gatewayHost].Machine.Start("sale", "curl", "-s", "-X", "POST", "--rate", "2/s", "http://127.0.0.1/checkout?order=[1-9999]")
			}
		},
		want: cause{code: "rate_limited", service: "payments"},
	},
	{
		name: "bad-route",
		start: func(m *mesh) {
			m.apply(`service_policy "cart" { subsets = { v2 = { version = "v2" } } }
				route "cart" { rules = [{ to = [{ subset = "v2" }] }] }`)
		},
		want:   cause{code: "change", service: "cart"},
		repair: func(m *mesh) { m.Meshctl("delete", "route", "cart") },
	},
	{
		name:   "host-typo",
		start:  func(m *mesh) { m.setShopHost("shop.exmaple.com") },
		want:   cause{code: "gateway_rejecting", service: "edge", mentions: "shop.exmaple.com"},
		repair: func(m *mesh) { m.setShopHost("*") },
	},
	{
		name:   "crash",
		start:  func(m *mesh) { m.instances("inventory")[0].kill() },
		want:   cause{code: "service_down", service: "inventory"},
		repair: func(m *mesh) { m.instances("inventory")[0].start() },
	},
	{
		name:   "deep-errors",
		start:  func(m *mesh) { m.setFault("inventory", shop.Fault{ErrorRate: 0.4}) },
		want:   cause{code: "errors", service: "inventory"},
		repair: func(m *mesh) { m.setFault("inventory", shop.Fault{}) },
	},
	{
		name:   "dead-proxy",
		start:  func(m *mesh) { m.hosts["data-1"].Proxy.Kill() },
		want:   cause{code: "proxy_down", node: "data-1"},
		repair: func(m *mesh) { m.hosts["data-1"].Proxy.Start() },
	},
	{
		name:   "short-timeout",
		start:  func(m *mesh) { m.apply(`service_policy "catalog" { timeouts = { request = "2ms" } }`) },
		want:   cause{code: "change", service: "catalog"},
		repair: func(m *mesh) { m.Meshctl("delete", "service_policy", "catalog") },
	},
	{
		// The rule is on the caller's host, rejects instead of dropping, and cuts open TCP sessions.
		name: "egress-reject",
		start: func(m *mesh) {
			m.hosts["app-1"].sh(`nft 'add table ip fw; add chain ip fw out { type filter hook output priority 0; }'
				nft add rule ip fw out ip daddr ` + m.hosts["data-1"].Machine.Address + ` tcp dport 7443 reject with tcp reset`)
		},
		want:   cause{code: "port_blocked", node: "data-1", mentions: "app-1"},
		repair: func(m *mesh) { m.hosts["app-1"].sh("nft delete table ip fw") },
	},
	{
		name:   "removed",
		start:  func(m *mesh) { m.remove(m.instances("inventory")[0]) },
		want:   cause{code: "service_empty service_down", service: "inventory"}, // the replacement starts out unhealthy
		repair: func(m *mesh) { m.deploy(m.hosts["app-2"], shop.Spec{Service: "inventory"}) },
	},
	{
		name:   "drained",
		start:  func(m *mesh) { m.Meshctl("drain", "data-1") },
		want:   cause{code: "service_down", service: "store", mentions: "drained"},
		repair: func(m *mesh) { m.Meshctl("undrain", "data-1") },
	},
	{
		name:   "expired",
		start:  func(m *mesh) { m.Meshctl("intention", "allow", "cart", "store", "--for", "10s", "--replace") },
		want:   cause{code: "intention_expiring denied", service: "store", mentions: "cart"},
		repair: func(m *mesh) { m.Meshctl("intention", "allow", "cart", "store", "--replace") },
	},
	{
		name:   "slow-bank",
		start:  func(m *mesh) { m.setFault("bank", shop.Fault{Delay: time.Second}) },
		want:   cause{code: "latency", service: "bank"},
		repair: func(m *mesh) { m.setFault("bank", shop.Fault{}) },
	},
	{
		name:   "frozen-proxy",
		start:  func(m *mesh) { m.hosts["data-1"].Proxy.Freeze() },
		want:   cause{code: "plan proxy_down", node: "data-1"},
		repair: func(m *mesh) { m.hosts["data-1"].Proxy.Thaw() },
	},
	{
		name:   "explicit-deny",
		start:  func(m *mesh) { m.Meshctl("intention", "deny", "checkout", "payments", "--replace") },
		want:   cause{code: "denied", source: "checkout", service: "payments"},
		repair: func(m *mesh) { m.Meshctl("intention", "allow", "checkout", "payments", "--replace") },
	},
	{
		name:   "dead-data-host",
		start:  func(m *mesh) { m.powerOff("data-1") },
		want:   cause{code: "node_stale", node: "data-1"},
		repair: func(m *mesh) { m.powerOn("data-1") },
	},
	{
		name:   "bank-errors",
		start:  func(m *mesh) { m.setFault("bank", shop.Fault{ErrorRate: 0.8}) },
		want:   cause{code: "errors", service: "bank"},
		repair: func(m *mesh) { m.setFault("bank", shop.Fault{}) },
	},
	{
		// The delay is longer than any caller waits.
		name:   "stuck-catalog",
		start:  func(m *mesh) { m.setFault("catalog", shop.Fault{Delay: 20 * time.Second}) },
		want:   cause{code: "latency errors", service: "catalog"},
		repair: func(m *mesh) { m.setFault("catalog", shop.Fault{}) },
	},
	{
		name:   "denied-gateway",
		start:  func(m *mesh) { m.Meshctl("intention", "delete", "edge", "storefront") },
		want:   cause{code: "denied", source: "edge", service: "storefront"},
		repair: func(m *mesh) { m.Meshctl("intention", "allow", "edge", "storefront") },
	},
	{
		// Both instances fail, so neither is an outlier.
		name:   "cart-errors",
		start:  func(m *mesh) { m.setFault("cart", shop.Fault{ErrorRate: 1}) },
		want:   cause{code: "errors", service: "cart"},
		repair: func(m *mesh) { m.setFault("cart", shop.Fault{}) },
	},
	{
		name:   "dead-app-proxy",
		start:  func(m *mesh) { m.hosts["app-1"].Proxy.Kill() },
		want:   cause{code: "proxy_down", node: "app-1"},
		repair: func(m *mesh) { m.hosts["app-1"].Proxy.Start() },
	},
	{
		name:   "slow-payments",
		start:  func(m *mesh) { m.setFault("payments", shop.Fault{Delay: 700 * time.Millisecond}) },
		want:   cause{code: "latency", service: "payments"},
		repair: func(m *mesh) { m.setFault("payments", shop.Fault{}) },
	},
	{
		// The gRPC calls to payments have no other instance to go to.
		name:   "grpc-firewall",
		start:  func(m *mesh) { m.blockMeshPort("app-1", "app-2") },
		want:   cause{code: "port_blocked", node: "app-2", mentions: "app-1"},
		repair: func(m *mesh) { m.hosts["app-2"].sh("nft delete table ip fw") },
	},
	{
		name:   "stuck-payments",
		start:  func(m *mesh) { m.setFault("payments", shop.Fault{Delay: 20 * time.Second}) },
		want:   cause{code: "latency errors", service: "payments"},
		repair: func(m *mesh) { m.setFault("payments", shop.Fault{}) },
	},
	{
		name:   "crashed-payments",
		start:  func(m *mesh) { m.instances("payments")[0].kill() },
		want:   cause{code: "service_down", service: "payments"},
		repair: func(m *mesh) { m.instances("payments")[0].start() },
	},
	{
		name:   "dead-checkout-host",
		start:  func(m *mesh) { m.powerOff("app-1") },
		want:   cause{code: "node_stale", node: "app-1"},
		repair: func(m *mesh) { m.powerOn("app-1") },
	},
}

// blockMeshPort adds a firewall rule on the destination host that drops mesh traffic from the source host.
func (m *mesh) blockMeshPort(from, to string) {
	m.hosts[to].sh(`nft 'add table ip fw; add chain ip fw in { type filter hook input priority 0; }'
		nft add rule ip fw in ip saddr ` + m.hosts[from].Machine.Address + ` tcp dport 7443 drop`)
}

const (
	// warmUp gives each service a history to be compared with.
	warmUp = time.Minute
	target = 30 * time.Second
	// incidentLength leaves time for late symptoms, and for the healthy traffic to age out of the alerts' windows.
	incidentLength = 75 * time.Second
	// quietTime is how long the alerts must stay resolved after a repair.
	quietTime = 15 * time.Second
)

// TestIncidents runs each incident in its own mesh, and logs a table of the results.
func TestIncidents(t *testing.T) {
	t.Parallel()
	rows := make([]string, len(incidents))
	t.Cleanup(func() {
		t.Logf("time until the top alert named the cause:\n%s", strings.Join(slices.DeleteFunc(rows, func(row string) bool { return row == "" }), "\n"))
	})
	for i, in := range incidents {
		t.Run(in.name, func(t *testing.T) {
			t.Parallel()
			rows[i] = fmt.Sprintf("%-18s setup failed", in.name)
			m := newMesh(t, nil)
			w := m.watch()
			defer func() { rows[i] = fmt.Sprintf("%-18s %s", in.name, w.result()) }()
			in.run(m, w)
		})
	}
}

func (in incident) run(m *mesh, w *watcher) {
	t := m.t
	if in.prepare != nil {
		in.prepare(m)
	}
	<-time.After(warmUp)
	t.Logf("  0s the incident starts; %s", m.customerReport())
	w.expect(in.want)
	in.start(m)
	<-time.After(incidentLength)
	t.Logf("%s\n$ meshctl alerts\n%s", m.customerReport(), m.Servers[0].Meshctl("alerts").Stdout)
	v := w.result()
	if !v.named {
		t.Errorf("after %s, the top alert isn't %+v", incidentLength, in.want)
	}
	if v.detected > 0 {
		check.Target(t, "naming the cause", v.detected, target)
	}
	if in.repair == nil {
		return
	}
	t.Log("repairing")
	w.expectRecovery()
	in.repair(m)
	lastAlert := time.Now()
	check.Eventually(t, "all alerts resolve after the repair", func() bool {
		if w.result().active > 0 {
			lastAlert = time.Now()
		}
		return time.Since(lastAlert) > quietTime
	})
}
