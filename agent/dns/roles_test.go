package dns_test

import (
	"testing"

	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

func TestRoleNameFollowsProbes(t *testing.T) {
	t.Parallel()

	resolved := func(key catalog.InstanceKey) (proxy.ResolvedRole, bool) {
		return proxy.ResolvedRole{Key: key, Role: "primary", Usable: true, Tier: 1}, key.Node == "n2"
	}
	h := startWith(t, dns.Config{}, dns.Host{ResolvedRole: resolved}, dns.Place{})

	items := service(4)
	items["policy"] = []byte(`{"name":"api","subsets":{"primary":{"role":"primary"}}}`)
	items["roles"] = []byte(`[{"name":"primary","exclusive":true}]`)

	all := mesh(0)
	all[view.Instances(name("api"))] = items
	h.set(all)

	got := describe(h.exchange(t, "udp", packed(query("primary.api.default.service.mesh A"))))
	if got != "10.0.0.2" {
		t.Errorf("got %s, want the holder that the proxy has found", got)
	}
}
