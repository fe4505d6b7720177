//go:build integration

package consultest_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/platform/consul"
	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestImportedServicesRegisterAgain imports a live catalog, and lets the applications take their services over.
func TestImportedServicesRegisterAgain(t *testing.T) {
	m, old, out := ct.NewMesh(t), realConsulWithACLs(t), t.TempDir()
	orders := ct.Service(t, "Order_Service", "orders/1", "primary")
	contested := ct.Service(t, "a_b", "a_b", "primary")
	upstream := ct.Port()

	sidecar := ct.Service(t, "orders-proxy", "orders-proxy")
	sidecar.Kind = api.ServiceKindConnectProxy
	sidecar.Proxy = &api.AgentServiceConnectProxyConfig{
		DestinationServiceName: orders.Name, DestinationServiceID: orders.ID, LocalServicePort: orders.Port,
		Upstreams: []api.Upstream{{DestinationName: "a-b", LocalBindAddress: ct.IP(), LocalBindPort: int(upstream)}},
	}

	for _, r := range []*api.AgentServiceRegistration{
		orders, sidecar, contested, ct.Service(t, "a-b", "static"), ct.Service(t, "pg", "pg/db1", "primary"),
	} {
		ct.Check(t, old.Agent().ServiceRegister(r))
	}

	t.Setenv("CONSUL_HTTP_TOKEN", ct.RootToken)
	check.Must(m.Ctl("import", "consul", "--http-addr", old.Address, "--out", out))
	m.Apply(policies + `intention "order-service" "a-b" { action = "allow" }`)

	h := m.Join(t, "c1", "", "", "*")
	admin := ct.SDK(t, h.API, m.Token(t, "admin").Secret)
	reader := ct.SDK(t, h.API, m.Token(t, "read-only").Secret)

	expect := func(service, want string) {
		t.Helper()
		ct.Eventually(t, want, func() string { return listedTags(admin, service) })
	}
	callUpstream := func() string { return ct.Get(ct.At(upstream)) }

	copyImportedFiles(h, out, "")
	expect(orders.Name, "Order_Service orders/1 [primary]")
	expect("pg", "pg pg/db1 [primary]")

	orders.Tags, contested.Tags = []string{"replica"}, []string{"replica"}
	has(t, reader.Agent().ServiceRegister(orders), "403")
	has(t, reader.Agent().ServiceDeregister("pg/db1"), "403")

	ct.Check(t, admin.Agent().ServiceRegister(orders))
	expect(orders.Name, "Order_Service orders/1 [replica]")
	ct.Eventually(t, "static", callUpstream)

	suffixed := consul.Distinct("a-b", "a_b")
	expect(suffixed, suffixed+" a_b [primary]")
	ct.Check(t, admin.Agent().ServiceRegister(contested))
	expect(suffixed, suffixed+" a_b [replica]")
	expect("a-b", "a-b static []")

	ct.Check(t, admin.Agent().ServiceDeregister("pg/db1")) // it never registered with this agent
	expect("pg", "")

	// A downgrade keeps the registrations, and the record that pg is retired.
	h.Agent.Stop()
	h.Agent.Install(programs.Latest())
	h.StartAgent()
	expect("pg", "")
	expect(orders.Name, "Order_Service orders/1 [replica]")

	h.Agent.Stop()
	h.Agent.Install(meshtest.Checkout())
	h.StartAgent()
	expect("pg", "")
	ct.Check(t, admin.Agent().ServiceDeregister(orders.ID))

	h.Agent.Kill()
	copyImportedFiles(h, out, "# copied again\n")
	h.StartAgent()

	for _, id := range []string{orders.ID, "pg/db1"} {
		has(t, admin.Agent().ServiceDeregister(id), "404")
	}

	expect(orders.Name, "")
	ct.Eventually(t, "static", callUpstream)
	ct.Check(t, admin.Agent().ServiceRegister(orders))
	expect(orders.Name, "Order_Service orders/1 [replica]")
}

// listedTags lists the instances of a service as "NAME ID [TAGS]".
func listedTags(c *api.Client, service string) string {
	rows, _, err := c.Catalog().Service(service, "", nil)
	if err != nil {
		return err.Error()
	}

	var all []string
	for _, row := range rows {
		all = append(all, fmt.Sprintf("%s %s %v", row.ServiceName, row.ServiceID, row.ServiceTags))
	}

	return strings.Join(all, ", ")
}
