package plan_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

// databaseItems returns the items of the service db. Each member is "NODE ROLE", optionally followed by "stale", "returning" or "critical".
func databaseItems(t *testing.T, members ...string) map[string][]byte {
	t.Helper()
	items := map[string][]byte{
		"service": []byte(`{"name":"db","ports":[{"name":"default","protocol":"tcp"}]}`),
		"policy":  []byte(`{"name":"db","subsets":{"primary":{"role":"primary"},"replica":{"role":"replica"}},"default_subset":"primary"}`),
		"roles":   []byte(`[{"name":"primary","exclusive":true},{"name":"replica","keep_sessions":true}]`),
	}
	for _, member := range members {
		words, health := strings.Fields(member), catalog.HealthPassing
		i := catalog.Definition{Name: "db", Port: 5432, Protocol: catalog.ProtocolTCP}.WithRole(words[1]).Instance(words[0], "10.0.0.1:7443")
		i.Ports[0].ServerName = proxy.RoleServerName(i, catalog.DefaultPort)
		raw, err := json.Marshal(i)
		check.NoError(t, err)
		if slices.Contains(words, "critical") {
			health = catalog.HealthCritical
		}
		items["instance/"+i.Node+"/db"], items["status/"+i.Node+"/db"] = raw, fmt.Appendf(nil, `{"health":%q}`, health)
		items["lease/"+i.Node] = fmt.Appendf(nil, `{"lost":%t}`, slices.Contains(words, "stale"))
		if slices.Contains(words, "returning") {
			items["lease/"+i.Node] = []byte(`{"lost":true,"returning":true}`)
		}
	}
	return items
}

// databasePlan builds a valid plan for web, which has the upstream u of db.
func databasePlan(t *testing.T, items map[string][]byte, u catalog.Upstream, captured ...plan.Captured) (proxy.Config, []plan.Problem) {
	t.Helper()
	u.Service, u.LocalPort = "db", 9191
	d := catalog.Definition{Name: "web", Upstreams: []catalog.Upstream{u}}
	config, problems := plan.Build(plan.Inputs{
		TrustDomain: "mesh.example.com", Bundle: bundle(t), Definitions: []catalog.Definition{d}, Captured: captured,
		View: view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{
			view.Upstream(d.Ref(), u.Ref()): items,
			view.Addresses(): {
				"ranges": []byte(`{"ipv4":"240.0.0.0/4","ipv6":"fd00::/96"}`), "default/db": []byte(`"240.0.0.1"`),
				"default/db/replica": []byte(`"240.0.0.2"`), "default/db/c": []byte(`"240.0.0.3"`),
			},
		}),
	})
	check.NoError(t, config.Validate())
	return config, problems
}

// reachedBy returns a cluster, and the nodes of all instances that its calls can reach. "!" marks a node that enforces the role.
func reachedBy(t *testing.T, config proxy.Config, name string) (proxy.Cluster, string) {
	t.Helper()
	c := config.Clusters[slices.IndexFunc(config.Clusters, func(c proxy.Cluster) bool { return c.Name == name })]
	router, err := c.Router()
	check.NoError(t, err)
	var nodes []string
	for _, target := range router.Targets {
		for _, ep := range c.Endpoints {
			switch {
			case !ep.In(target.Subset):
			case ep.ServerName == "default.db.db.default.mesh":
				nodes = append(nodes, ep.Node)
			default:
				nodes = append(nodes, ep.Node+"!")
			}
		}
	}
	return c, strings.Join(nodes, " ")
}

func TestRoleHasNoFallback(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		members        []string
		reached, stays string
	}{
		"one primary":          {[]string{"a primary", "b replica"}, "a!", "a/db"},
		"no primary":           {[]string{"a replica", "b replica"}, "", ""},
		"an unhealthy primary": {[]string{"a primary critical", "b replica"}, "", "a/db"},
		"a stale primary":      {[]string{"a primary stale", "b replica"}, "", "a/db"},
		"a superseded primary": {[]string{"a primary stale", "b primary"}, "b!", "b/db"},
		"a returning primary":  {[]string{"a primary returning", "b replica"}, "", "a/db"},
		"a returning rival":    {[]string{"a primary returning", "b primary"}, "b!", "b/db"},
		"two primaries":        {[]string{"a primary", "b primary"}, "", "a/db b/db"},
		"an unhealthy rival":   {[]string{"a primary critical", "b primary"}, "", "a/db b/db"},
	} {
		for _, u := range []catalog.Upstream{{}, {Subset: "primary"}} {
			config, problems := databasePlan(t, databaseItems(t, test.members...), u)
			c, reached := reachedBy(t, config, config.Listeners[0].Cluster)
			if stays := strings.Join(c.RoleHolders["primary"], " "); reached != test.reached || stays != test.stays || len(c.RoleHolders) != 1 || len(problems) > 0 {
				t.Errorf("%s, subset %q: reaches %q, holders %v, problems %v; want %q and %q", name, u.Subset, reached, c.RoleHolders, problems, test.reached, test.stays)
			}
		}
	}
}

func TestUpstreamSelects(t *testing.T) {
	t.Parallel()
	items := databaseItems(t, "a primary", "b replica", "c replica critical")
	items["route"] = []byte(`{"name":"db","rules":[{"to":[{"subset":"primary"}]}]}`)
	for u, want := range map[catalog.Upstream]struct{ reached, problem string }{
		{Subset: "replica"}: {reached: "b!"},
		{Instance: "a"}:     {reached: "a"},
		{Instance: "c/db"}:  {reached: "c"},
		{Subset: "primry"}:  {problem: `no subset or role "primry" (available: primary, replica): define it in the service's service_policy; did you mean primary?`},
		{Port: "5432"}:      {problem: "did you mean default?"},
		{Port: "defauxt"}:   {problem: "did you mean default?"},
		{Instance: "d"}:     {problem: `no instance with the node or ID "d"`},
		{Instance: "db"}:    {problem: "matches several instances of db (available: a/db, b/db, c/db)"},
	} {
		config, problems := databasePlan(t, items, u)
		_, reached := reachedBy(t, config, config.Listeners[0].Cluster)
		if reached != want.reached || (len(problems) == 0) != (want.problem == "") || len(problems) > 0 && !strings.Contains(problems[0].What, want.problem) {
			t.Errorf("%q%q: reaches %q, problems %v; want %+v", u.Subset, u.Instance, reached, problems, want)
		}
	}
}

func TestVirtualAddressesSelect(t *testing.T) {
	t.Parallel()
	caller := plan.Captured{Source: catalog.Name{Namespace: "default", Name: "web"}, Port: 15001, Via: []netip.Addr{netip.MustParseAddr("127.0.0.6")}}
	config, _ := databasePlan(t, databaseItems(t, "a primary", "b replica", "c replica"), catalog.Upstream{}, caller)
	got := map[string]string{}
	for _, d := range config.Listeners[0].Destinations {
		_, got[d.Addresses[0].String()+" "+d.Selector] = reachedBy(t, config, d.Cluster)
	}
	if diff := cmp.Diff(map[string]string{"240.0.0.1 ": "a!", "240.0.0.2 replica": "b! c!", "240.0.0.3 c": "c"}, got); diff != "" {
		t.Error(diff)
	}
}
