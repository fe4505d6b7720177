package proxy_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

func TestDescribe(t *testing.T) {
	t.Parallel()

	orders, mariadb := catalog.Name{Namespace: "default", Name: "orders"}, catalog.Name{Namespace: "default", Name: "mariadb"}
	plain := proxy.ClusterName(orders, mariadb, catalog.DefaultPort)
	admin := proxy.ClusterName(catalog.Name{Namespace: "upstream", Name: "web"}, catalog.Name{Namespace: "shop", Name: "api"}, "admin")
	routed := proxy.Cluster{Port: "default", Traffic: traffic.Plan{Source: orders}}.ClusterOf(traffic.Target{Service: mariadb, Port: "default", Peer: "old"})

	for name, want := range map[string]string{
		plain:                               "upstream mariadb of orders",
		proxy.PeerClusterName(plain, "old"): "upstream old:mariadb of orders",
		routed:                              "upstream old:mariadb of orders",
		plain + "#v2@old":                   "upstream old:mariadb of orders (subset v2)",
		plain + "#instance/db-1":            "upstream mariadb of orders (instance db-1)",
		plain + "@vm-a/db-1":                "upstream mariadb of orders (at vm-a/db-1)",
		plain + "@[::1]:3306":               "upstream mariadb of orders (at [::1]:3306)",
		admin:                               "upstream shop/api of upstream/web (port admin)",
		proxy.GatewayListener(orders, 443):  "gateway orders on port 443",

		"upstream/default/web/old:shop/api/9191@/proc/1/ns/net": "upstream old:shop/api of web on port 9191",
		"upstream/default/web/default/api/unix:/run/a@b.sock":   "upstream api of web on unix:/run/a@b.sock",
		"forward/default/web/3128":                              "the forward proxy of web on port 3128",
		"captured/default/web/127.0.0.1:15100":                  "traffic capture for web",
		"relay/default/wan/wan-1":                               "mesh gateway wan",

		"":                   "",
		"upstream/x":         "upstream/x",
		"policy default/api": "policy default/api",
	} {
		if got := proxy.Describe(name); got != want {
			t.Errorf("%q: got %q, want %q", name, got, want)
		}
	}

	if got, want := proxy.DescribeCluster(admin), "upstream/web → shop/api (port admin)"; got != want {
		t.Errorf("the log attribute is %q, want %q", got, want)
	}
	if got, want := proxy.Slug(plain+"#v2@old"), "orders/to/old:mariadb/subset/v2"; got != want {
		t.Errorf("the slug is %q, want %q", got, want)
	}
}
