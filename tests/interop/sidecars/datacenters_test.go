//go:build integration

package sidecars_test

import (
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// datacenter is a real Consul with ACLs, and the mesh that replaces it.
type datacenter struct {
	t      *testing.T
	name   string
	wan    uint16
	consul *ct.Consul
	mesh   *ct.Mesh
	bridge *ct.Host
}

// startDatacenter starts the primary datacenter if primary is nil, and otherwise a secondary.
func startDatacenter(t *testing.T, name string, primary *datacenter) *datacenter {
	t.Helper()

	d := &datacenter{t: t, name: name, wan: ct.Port()}
	flags := []string{"-datacenter", name, "-hcl", fmt.Sprintf(`
		primary_datacenter = "dc1"
		ports { serf_wan = %d }
		acl {
			enabled = true
			default_policy = "deny"
			enable_token_replication = true
			tokens { replication = %q }
		}`, d.wan, ct.RootToken)}
	if primary != nil {
		flags = append(flags, "-retry-join-wan", ct.At(primary.wan))
	}

	d.consul = ct.RealConsul(t, consulcmd.Packaged, flags...)
	ct.Eventually(t, "<nil>", func() string {
		_, _, err := d.consul.Agent().ConnectCALeaf("any", nil)
		return fmt.Sprint(err)
	})
	d.mesh = ct.StartMesh(t, meshtest.Config{TrustDomain: name + ".test"})

	return d
}

func (d *datacenter) startBridge(token string) {
	d.t.Helper()

	block := fmt.Sprintf(`catalog "consul" {
		address = %q
		token_file = %q
		import { exclude = ["excluded"] }
		connect {}
	}`, d.consul.Address, ct.File(d.t, "token", token))
	d.bridge = d.mesh.Join(d.t, d.name+"-bridge", fmt.Sprintf("datacenter = %q", d.name), block, "*")
}

// bridgeToken returns a token with the permissions that the reference lists.
func (d *datacenter) bridgeToken() string {
	d.t.Helper()

	policy, _, err := d.consul.ACL().PolicyCreate(&api.ACLPolicy{Name: "bridge", Rules: `
		node_prefix "" { policy = "read" }
		service_prefix "" { policy = "write", intentions = "read" }`}, nil)
	ct.Check(d.t, err)

	token, _, err := d.consul.ACL().TokenCreate(&api.ACLToken{Policies: []*api.ACLTokenPolicyLink{{ID: policy.ID}}}, nil)
	ct.Check(d.t, err)

	return token.SecretID
}

func (d *datacenter) intend(source, destination string, action api.IntentionAction) {
	d.t.Helper()

	intention := &api.Intention{SourceName: source, DestinationName: destination, Action: action, SourceType: "consul"}
	_, _, err := d.consul.Connect().IntentionCreate(intention, nil) //nolint:staticcheck // the only way before Consul 1.9
	ct.Check(d.t, err)
}

// sidecar runs a service behind Consul's built-in proxy, and returns the address of its upstream to api in dc2.
func (d *datacenter) sidecar(name string) string {
	d.t.Helper()

	upstream := api.Upstream{DestinationName: "api", Datacenter: "dc2", LocalBindAddress: ct.IP(), LocalBindPort: int(ct.Port())}
	sidecar := &api.AgentServiceRegistration{
		Port: int(ct.Port()), Check: &api.AgentServiceCheck{TTL: "1h", Status: "passing"},
		Proxy: &api.AgentServiceConnectProxyConfig{Config: map[string]any{"bind_address": ct.IP()}, Upstreams: []api.Upstream{upstream}},
	}
	ct.Check(d.t, d.consul.Agent().ServiceRegister(&api.AgentServiceRegistration{
		Name: name, Port: ct.App(d.t, name+" in "+d.name), Address: ct.IP(), Connect: &api.AgentServiceConnect{SidecarService: sidecar},
	}))
	ct.Start(d.t, d.consul.Program, "connect", "proxy", "-http-addr", d.consul.Address, "-token", ct.RootToken, "-sidecar-for", name)

	address := ct.At(uint16(upstream.LocalBindPort))
	ct.Eventually(d.t, "<nil>", func() string {
		_, _, err := d.consul.Agent().ConnectCALeaf(name, nil)
		return fmt.Sprint(err)
	})

	return address
}

// rejects waits until the bridge logs a reason, and fails if a call arrives in the meantime.
func (d *datacenter) rejects(address, reason string) {
	d.t.Helper()

	before := len(d.bridge.Agent.Output())
	ct.Eventually(d.t, "true", func() string {
		if got := ct.Get(address); strings.Contains(got, " in dc") {
			d.t.Fatalf("got %q, want a rejection with %q", got, reason)
		}

		return fmt.Sprint(strings.Contains(d.bridge.Agent.Output()[before:], reason))
	})
}

func arrives(t *testing.T, address, want string) {
	t.Helper()
	ct.Eventually(t, want, func() string { return ct.Get(address) })
}

// closes checks that change closes a connection that has carried a request.
func closes(t *testing.T, address string, change func()) {
	t.Helper()

	conn := check.Must(net.Dial("tcp", address))
	defer conn.Close() //nolint:errcheck // already closed by the other side

	ct.Check(t, conn.SetDeadline(time.Now().Add(check.Timeout)))
	check.Must(io.WriteString(conn, "GET / HTTP/1.1\r\nHost: any\r\n\r\n"))
	check.Must(conn.Read(make([]byte, 1)))
	change()

	if _, err := io.ReadAll(conn); strings.Contains(fmt.Sprint(err), "timeout") {
		t.Fatal("the connection stayed open")
	}
}

// TestBridgesBetweenDatacenters has moved services in dc2, a secondary datacenter, and none in dc1. It isn't parallel, because its
// bridges could take the ports of a bridge that restarts.
func TestBridgesBetweenDatacenters(t *testing.T) {
	dc1 := startDatacenter(t, "dc1", nil)
	token := dc1.bridgeToken()
	dc2 := startDatacenter(t, "dc2", dc1)
	dc1.startBridge(token)
	dc2.startBridge(token)

	dc1.intend("batch", "api", "deny")
	dc1.intend("Night_Job", "db", "deny")
	dc1.intend("*", "api", "allow")
	dc1.intend("*", "db", "allow")
	dc1.intend("*", "store", "allow")
	dc1.intend("*", "old", "allow")

	toDB, fromJob, toFailover, toOld := ct.Port(), ct.Port(), ct.Port(), ct.Port()
	dc2.mesh.Apply(`intention "*" "*" { action = "allow" }`)
	host := dc2.mesh.Join(t, "moved", `datacenter = "dc2"`, "", "*")
	host.Define(t, `service "api" {
		port = %[1]d
		protocol = "http"
		upstreams = [
			{ service = "dc1:db", local_address = %[2]q, local_port = %[3]d },
			{ service = "store", local_address = %[2]q, local_port = %[5]d },
			{ service = "old", local_address = %[2]q, local_port = %[6]d },
		]
	}
	service "night-job" {
		upstreams = [{ service = "dc1:db", local_address = %[2]q, local_port = %[4]d }]
	}`, ct.App(t, "api in dc2"), ct.IP(), toDB, fromJob, toFailover, toOld)

	fromWeb := callFromConsul(dc1, dc2)
	peer(dc1, dc2)
	callUnderPeerName(dc2, fromWeb)

	// To Consul, directly and then through mesh gateways.
	_, _, err := dc1.consul.ConfigEntries().Set(&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "store", Protocol: "http"}, nil)
	ct.Check(t, err)
	dc1.sidecar("store")
	dc1.sidecar("db")
	dc1.mesh.Apply(`export "db" { to = ["dc2"] }
		export "store" { to = ["dc2"] }
		intention "dc2:*" "*" { action = "allow" }`)
	dc1.rejects(ct.At(toDB), "or of a peer that is a datacenter")
	dc1.mesh.Apply(`peer "dc2" { datacenter = true }`)
	arrives(t, ct.At(toDB), "db in dc1")

	if got := ct.Get(ct.At(fromJob)); got == "db in dc1" {
		t.Fatal("a call that only Consul denies passed")
	}

	dc2.mesh.Apply(`service_policy "store" {
		peer_failover { peers = ["dc1"] }
	}`)
	arrives(t, ct.At(toFailover), "store in dc1")

	if entries, _, err := dc2.consul.Health().Connect("store", "", false, nil); len(entries) > 0 || err != nil {
		t.Fatalf("dc2's bridge registered %d instances of a peer: %v", len(entries), err)
	}

	dc2.mesh.Apply(`peer "dc1" { datacenter = true }`) // no longer direct
	ct.Eventually(t, "false", func() string { return fmt.Sprint(ct.Get(ct.At(toDB)) == "db in dc1") })
	dc1.startGateway()
	dc2.startGateway()
	arrives(t, ct.At(toDB), "db in dc1")
	arrives(t, ct.At(toFailover), "store in dc1")
	closes(t, ct.At(toDB), func() { dc1.mesh.Apply(`peer "dc2" {}`) })

	keepNamesForGateways(dc2)
	refuseOtherSite(dc2, dc1, token)

	// Without the primary, even after a restart, and for callers that Consul has no certificate for yet.
	dc1.consul.Stop()
	dc2.bridge.Agent.Restart()
	arrives(t, dc2.sidecar("old"), "api in dc2")
	arrives(t, ct.At(toOld), "old in dc2")
}

// callFromConsul checks callers that run only in dc1 while the meshes aren't peered. It returns the upstream of an allowed one.
func callFromConsul(dc1, dc2 *datacenter) (fromWeb string) {
	t := dc1.t
	t.Helper()

	// No service on dc2's bridge may call api yet.
	ct.Eventually(t, "1", func() string {
		entries, _, _ := dc2.consul.Health().Connect("api", "", true, nil)
		return fmt.Sprint(len(entries))
	})
	ct.Eventually(t, "6", func() string {
		replicated, _, _ := dc2.consul.Connect().Intentions(nil)
		return fmt.Sprint(len(replicated))
	})

	fromWeb = dc1.sidecar("web")
	arrives(t, fromWeb, "api in dc2")

	if log := dc2.bridge.Agent.Output(); strings.Contains(log, "rejected a call") {
		t.Fatalf("the first call of a new caller failed:\n%s", log)
	}

	dc2.rejects(dc1.sidecar("batch"), "batch: denied by Consul")
	dc2.rejects(dc1.sidecar("excluded"), "is not imported")
	dc2.rejects(dc1.sidecar("night.job"), "belongs to the Consul service")

	if got := dc2.mesh.Health(t, "default/batch")(); got != "" {
		t.Fatalf("a denied caller got an identity: %s", got)
	}

	return fromWeb
}

// callUnderPeerName checks that the intentions for dc1:web apply, although the call enters the mesh as web.
func callUnderPeerName(dc2 *datacenter, fromWeb string) {
	t := dc2.t
	t.Helper()

	arrives(t, fromWeb, "api in dc2")
	dc2.mesh.Apply(fmt.Sprintf(`peer "dc1" {
		datacenter = true
		direct = ["%s/32"]
	}`, ct.IP()))
	dc2.mesh.MeshctlWait("intention", "allow", "dc1:*", "api")
	dc2.rejects(fromWeb, "api is not exported to dc1")

	dc2.mesh.Apply(`export "api" { to = ["dc1"] }`)
	arrives(t, fromWeb, "api in dc2")
	closes(t, fromWeb, func() { dc2.mesh.MeshctlWait("intention", "deny", "dc1:web", "api") })
	dc2.rejects(fromWeb, "denies dc1:web")
}

func peer(a, b *datacenter) {
	a.t.Helper()

	token := a.mesh.Meshctl("peer", "token", b.name)
	b.mesh.Meshctl("peer", "join", a.name, "--token-file", ct.File(a.t, "peer.token", token))
}

func (d *datacenter) startGateway() {
	d.t.Helper()

	port := ct.Port()
	d.bridge.Define(d.t, `service "mesh-gateway" {
		mesh_gateway {
			port = %d
			wan_address = %q
		}
	}`, port, ct.At(port))
}

// refuseOtherSite checks that a bridge of d's mesh registers nothing with an agent in the other datacenter.
func refuseOtherSite(d, other *datacenter, token string) {
	t := d.t
	t.Helper()

	block := fmt.Sprintf(`catalog "consul" {
		address = %q
		token_file = %q
		import { services = ["api"] }
		connect {}
	}`, other.consul.Address, ct.File(t, "token", token))
	misplaced := d.mesh.Join(t, "misplaced", fmt.Sprintf("datacenter = %q", d.name), block, "*")
	misplaced.Agent.AwaitLog("which is a peer of this mesh")

	ct.Eventually(t, "0 <nil>", func() string {
		entries, _, err := other.consul.Health().Connect("api", "", false, nil)
		return fmt.Sprint(len(entries), err)
	})
}

// keepNamesForGateways checks that a moved service stays in the list from which Consul's mesh gateways build their routes.
func keepNamesForGateways(d *datacenter) {
	d.t.Helper()

	listed := func() string {
		names, _, _ := d.consul.Catalog().Services(nil)
		healthy, _, _ := d.consul.Health().Service("api", "", true, nil)
		_, ok := names["api"]

		return fmt.Sprint(ok, len(healthy))
	}
	ct.Eventually(d.t, "false 0", listed)

	gateway := &api.AgentServiceRegistration{Kind: api.ServiceKindMeshGateway, Name: "wan", Port: int(ct.Port())}
	ct.Check(d.t, d.consul.Agent().ServiceRegister(gateway))
	ct.Eventually(d.t, "true 0", listed)

	ct.Check(d.t, d.consul.Agent().ServiceDeregister("wan"))
	ct.Eventually(d.t, "false 0", listed)
}
