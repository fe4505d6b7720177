//go:build integration

package databases_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const serverConfig = `
trust_domain = "mesh.example.com"
advertise    = "10.0.1.2"
`

// options are the ways in which a mesh differs from a default installation of the checkout.
type options struct {
	// members is the number of database hosts.
	members  int
	programs string
	// serverConfig returns an addition to server.hcl.
	serverConfig func(server *host) string
	// appConfig is agent.hcl on the application's host.
	appConfig  string
	proxyFlags []string
}

// mesh is a server, the application's host and the database hosts, with the names and addresses that the guide uses.
type mesh struct {
	t      *testing.T
	api    *client.Client
	server *host
	app    *host
	db     []*host
}

// startServer returns a mesh without hosts.
func startServer(t *testing.T, o options) *mesh {
	t.Helper()
	programs := cmp.Or(o.programs, checkout())
	network := machines.NewNetwork(t, programs)
	m := &mesh{t: t, server: newHost(t, network, programs, "server", "10.0.1.2")}
	config := serverConfig
	if o.serverConfig != nil {
		config += o.serverConfig(m.server)
	}
	m.server.put("/etc/meshd/server.hcl", config, 0o600)
	m.server.start("server", root, "meshd", "server")
	m.server.await("", root, "meshctl", "members")
	m.api = check.Must(client.New(client.Config{Address: "unix://" + m.server.file("/var/lib/meshd/server/admin.sock")}))
	return m
}

// join starts a host's agent and proxy. config is added to its agent.hcl.
func (m *mesh) join(h *host, config string, proxyFlags ...string) {
	m.t.Helper()
	h.put("/etc/meshd/join.token", m.meshctl("token", "join", "--node", h.Name, "--services", "*"), 0o600)
	h.put("/etc/meshd/agent.hcl", fmt.Sprintf("node_name = %q\n%s", h.Name, config), 0o600)
	check.NoError(m.t, os.Mkdir(h.file("/etc/meshd/services.d"), 0o755))
	h.startAgent()
	h.start("proxy", proxyUser, append([]string{"mesh-proxy"}, proxyFlags...)...)
}

func newMesh(t *testing.T, o options) *mesh {
	t.Helper()
	m := startServer(t, o)
	join := func(name, address, config string) *host {
		h := newHost(t, m.server.network, cmp.Or(o.programs, checkout()), name, address)
		m.join(h, config, o.proxyFlags...)
		return h
	}
	m.app = join("app-1", "10.0.1.21", o.appConfig)
	for i := 1; i <= o.members; i++ {
		m.db = append(m.db, join("db-"+strconv.Itoa(i), "10.0.1.1"+strconv.Itoa(i), ""))
	}
	m.poll("all hosts are connected", func() string {
		connected := 0
		for _, node := range m.list(client.KindNode) {
			if decode[client.NodeStatus](node.Status).State == "connected" {
				connected++
			}
		}
		if connected != 1+o.members {
			return fmt.Sprintf("%d are connected", connected)
		}
		return ""
	})
	return m
}

func (h *host) startAgent() {
	h.T.Helper()
	h.agent = h.start("agent", root, "meshd", "agent")
}

func (m *mesh) meshctl(args ...string) string {
	m.t.Helper()
	return m.server.must(root, append([]string{"meshctl"}, args...)...)
}

// apply applies a manifest, and waits until the proxies that it affects are up to date.
func (m *mesh) apply(manifest string) {
	m.t.Helper()
	m.server.put("/run/manifest.hcl", manifest, 0o644)
	m.meshctl("apply", "-f", "/run/manifest.hcl", "--wait", "--timeout", check.Timeout.String())
}

// captureAddresses lists the database hosts' addresses, and turns on traffic capture there and on further hosts.
func (m *mesh) captureAddresses(more ...*host) {
	m.t.Helper()
	m.apply(readRecipe(m.t, "Connect members by address").text("nodes.hcl"))
	for _, h := range append(more, m.db...) {
		h.await("", root, "meshctl", "capture", "on", "--confirm", "0s")
	}
}

// poll is check.Within for conditions that take many seconds. It polls less often, to save the server's CPU time.
func (m *mesh) poll(what string, problem func() string) {
	m.t.Helper()
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	check.Within(m.t, check.Timeout, what, func() string {
		<-tick.C
		return problem()
	})
}

func (m *mesh) list(kind client.Kind) []client.Item {
	m.t.Helper()
	var list client.List
	check.Retry(m.t, fmt.Sprintf("list every %s", kind), func() (err error) {
		list, err = m.api.List(m.t.Context(), kind, client.Selection{})
		return err
	})
	return list.Items
}

func decode[T any](data json.RawMessage) (v T) {
	err := json.Unmarshal(data, &v)
	return check.Must(v, err)
}

// roles maps the name of each connected node that runs a service to the role of its instance.
type roles map[string]string

func (m *mesh) roles(service string) roles {
	m.t.Helper()
	found := roles{}
	for _, item := range m.list(client.KindInstance) {
		if i := decode[catalog.Instance](item.Spec); i.Service == service && !decode[client.InstanceStatus](item.Status).Stale {
			found[i.Node] = i.Meta[catalog.MetaRole]
		}
	}
	return found
}

func (m *mesh) awaitRoles(service string, want roles) {
	m.t.Helper()
	m.poll(fmt.Sprintf("the roles of %s are %v", service, want), func() string {
		if got := m.roles(service); !maps.Equal(got, want) {
			return fmt.Sprintf("they are %v", got)
		}
		return ""
	})
}

// awaitRegistered waits until every database host has registered a service.
func (m *mesh) awaitRegistered(service string) {
	m.t.Helper()
	m.poll(service+" is registered", func() string {
		if got := m.roles(service); len(got) != len(m.db) {
			return fmt.Sprintf("it has %d instances", len(got))
		}
		return ""
	})
}
