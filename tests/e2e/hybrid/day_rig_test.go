//go:build integration

package hybrid_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const (
	// latestRelease is the directory with the programs of the latest release.
	latestRelease = "/run/latest-release"
	// written has all that anybody writes to /etc and /var during the day.
	written = "/run/written"
)

// site is a mesh of three servers.
type site struct {
	*fleet
	name           string
	servers, hosts []*host
}

// day is two sites, and the world around them.
type day struct {
	*traffic
	east, west *site

	front, back *host   // VMs of east
	docker      *engine // of east
	nomad       *host   // of east
	edge        *host   // of east: its ingress, egress and mesh gateway, and the bridge to Consul
	store, gate *host   // of west: a VM, and the mesh gateway

	scheduler  *nomad
	shop, cron *machines.Host // the networks of a container and of an allocation that live all day

	outside *host // the customers, the ACME CA, a supplier, and the applications that are still in Consul
	consul  *consultest.Consul
	pebble  string // the program

	release int // the last version of api that was tried
	serving int // the one with the traffic
}

// newDay makes the machines and starts their applications. None of them has seen meshd.
func newDay(t *testing.T) *day {
	t.Helper()
	check.NoError(t, programs.Latest().Install(latestRelease, programs.Meshd, programs.MeshProxy, programs.Meshctl))
	pebble, err := exec.Command("go", "-C", "../../interop/pebble", "tool", "-n", "pebble").Output()
	check.NoError(t, err)
	for _, dir := range []string{"/etc", "/var"} { // in the test's own mount namespace
		upper, work := written+dir, "/run/overlay"+dir
		check.NoError(t, os.MkdirAll(upper, 0o755))
		check.NoError(t, os.MkdirAll(work, 0o755))
		check.NoError(t, syscall.Mount("overlay", dir, "overlay", 0, fmt.Sprintf("lowerdir=%s,upperdir=%s,workdir=%s", dir, upper, work)))
		t.Cleanup(func() { check.NoError(t, syscall.Unmount(dir, syscall.MNT_DETACH)) })
	}

	network := machines.NewNetwork(t, bin)
	d := &day{traffic: newTraffic(t), east: newSite(t, network, "east"), west: newSite(t, network, "west"), pebble: strings.TrimSpace(string(pebble))}
	d.front, d.back, d.nomad, d.edge = d.east.add("front"), d.east.add("back"), d.east.add("nomad"), d.east.add("edge")
	d.docker = d.east.add("docker").docker("--iptables=true")
	d.store, d.gate = d.west.add("store"), d.west.add("gate")
	d.outside = d.east.host("outside")
	network.Cut(t, []*machines.Host{d.store.Host}, []*machines.Host{d.front.Host, d.back.Host, d.nomad.Host, d.docker.Host, d.edge.Host})
	hosts := fmt.Sprintf("127.0.0.1 localhost\n%s shop.example.test\n%s supplier.example.test\n", d.edge.Address, d.outside.Address)
	check.NoError(t, os.WriteFile("/etc/hosts", []byte(hosts), 0o644))

	d.release, d.serving = 1, 1
	d.back.Start("api", "app", "serve", "-name", "api-1")
	d.store.Start("ledger", "app", "serve", "-name", "ledger")
	d.outside.Start("supplier", "app", "serve", "-name", "supplier", "-address", d.outside.Address, "-port", "80")
	d.outside.Start("crm", "app", "serve", "-name", "crm", "-address", d.outside.Address)
	d.docker.must("docker run -d --name shop -l mesh.port=8080 -l mesh.protocol=http -l mesh.protect=true -l mesh.upstream.billing=9191 " +
		"-l mesh.egress_ports=80 app:1 app serve -name shop -next 9191")
	d.scheduler = d.nomad.nomad("")
	d.scheduler.run(job{name: "cron", count: 1, args: []string{"-name", "cron"}, tags: []string{"mesh.enable=true"}})
	d.scheduler.run(billing(0))
	d.shop, d.cron = d.networkOf("shop"), d.networkOf("cron")

	// Consul runs in the test's own network. The bridge finds it where the Consul agent of its host would be.
	d.consul = consultest.StandIn(t)
	d.edge.relay("127.0.0.1:8500", func() (net.Conn, error) { return net.Dial("tcp", d.consul.Address) }, func(*http.Request) {})
	crm := consultest.Service(t, "crm", "crm-1")
	crm.Address, crm.Port = d.outside.Address, 8080
	check.NoError(t, d.consul.Agent().ServiceRegister(crm))
	return d
}

// billing is a job whose two allocations call the other site.
func billing(version int) job {
	return job{
		name: "billing", count: 2, args: []string{"-name", "billing", "-next", "9191"},
		tags: []string{"mesh.port=8080", "mesh.protocol=http", "mesh.protect=true", "mesh.upstream.west:ledger=9191", fmt.Sprint("v", version)},
	}
}

// networkOf gives the network of an application a name, so that clients can call from there.
func (d *day) networkOf(app string) *machines.Host {
	d.t.Helper()
	says(d.t, "attached", d.outside.output(`ip netns attach %[1]s "$(pgrep -nf '^[/a-z]*app serve -name %[1]s')" && echo attached`, app))
	d.t.Cleanup(func() { machines.IP(d.t, "netns", "del", app) })
	return &machines.Host{T: d.t, Name: app, Namespace: app}
}

func newSite(t *testing.T, network *machines.Network, name string) *site {
	t.Helper()
	s := &site{fleet: &fleet{t: t, net: network}, name: name}
	for i := range 3 {
		s.servers = append(s.servers, s.machine(fmt.Sprint(name, "-", i+1)))
	}
	s.server = s.servers[0]
	return s
}

// machine has programs of its own, at first those of the latest release, and its own folder for temporary files.
func (s *site) machine(name string) *host {
	h := s.host(name)
	h.programs = "/run/programs/" + name
	h.Env = append(h.Env, "PATH="+h.programs+":"+bin+":"+os.Getenv("PATH")+":/usr/sbin:/sbin", "TMPDIR="+h.Path("tmp"))
	h.must("mkdir -p -m 1777 tmp; mkdir -p %s", h.programs)
	h.install(latestRelease)
	return h
}

func (s *site) add(name string) *host {
	s.hosts = append(s.hosts, s.machine(name))
	return s.hosts[len(s.hosts)-1]
}

func (h *host) install(from string) {
	h.must("ln -f %[1]s/meshd %[1]s/mesh-proxy %[1]s/meshctl %s", from, h.programs)
}

// found starts the servers, and joins the hosts.
func (s *site) found() {
	s.addServers(s.name+".example.com", s.servers...)
	for _, h := range s.servers {
		h.server.Configure(h.server.JoinHCL(3))
		h.server.Launch()
	}
	s.whole()
	for _, h := range s.hosts {
		h.join("")
	}
}

// ctl runs meshctl on a server. As a script of an operator would, it repeats the command while there is no leader (exit
// code 6) or the outcome is unknown (8): on a busy machine, elections happen at any time.
func (s *site) ctl(command string, args ...any) string {
	s.t.Helper()
	command = "meshctl " + fmt.Sprintf(command, args...)
	var r machines.Result
	for late := time.Now().Add(2 * patience); time.Now().Before(late); <-time.After(pace) {
		unknown := r.Code == 8
		if r = s.server.Run("sh", "-c", command); r.Code == 0 || unknown && r.Code == 4 { // the first try has deleted it
			return strings.TrimSpace(r.Stdout)
		}
		if r.Code != 6 && r.Code != 8 {
			break
		}
	}
	s.t.Fatalf("%s: exit %d\n%s%s", command, r.Code, r.Stdout, r.Stderr)
	return ""
}

// seldom slows the looks at something down, as each one starts programs.
func seldom(look func() string) func() string {
	first := true
	return func() string {
		if !first {
			<-time.After(pace)
		}
		first = false
		return look()
	}
}

// apply writes a manifest to a file of a name, by which it can be deleted.
func (s *site) apply(name, manifest string, args ...any) {
	s.t.Helper()
	s.ctl("apply --wait -f %s", s.server.Write(fmt.Sprintf(manifest, args...), 0o644, name+".hcl"))
}

// whole waits until all three servers say that all three are well.
func (s *site) whole() {
	s.t.Helper()
	for _, h := range s.servers {
		becomes(s.t, "3", seldom(h.output(`meshctl members 2>&1 | awk '$2 == "ok" && /leader|voter/ { n++ } { all = all $0 "\n" } END { print n == 3 ? n : all }'`)))
	}
}

// leaderLast returns the servers.
func (s *site) leaderLast() []*host {
	s.t.Helper()
	i := -1
	becomes(s.t, "true", seldom(func() string {
		leader := s.server.output(`meshctl members | awk '$3 == "leader" { print $1 }'`)()
		i = slices.IndexFunc(s.servers, func(h *host) bool { return h.Name == leader })
		return fmt.Sprint(i >= 0)
	}))
	return slices.Concat(s.servers[i+1:], s.servers[:i+1])
}

// restartServers does so one by one, each after a change.
func (s *site) restartServers(change func(*host)) {
	for _, h := range s.leaderLast() {
		h.server.Stop()
		change(h)
		h.server.Launch()
		s.whole()
	}
}

// local runs a command of meshctl that asks the host's agent.
func (h *host) local(command string) {
	h.T.Helper()
	h.must("meshctl %s --agent-socket agent.sock", command)
}

// reconfigure restarts the agent with other settings.
func (h *host) reconfigure(settings string) {
	h.member.Configure(h.config(settings))
	h.restartAgent()
}

func (h *host) restartAgent() {
	h.agent.Stop()
	h.startAgent()
	says(h.T, "is running configuration", h.output("meshctl check --local --verbose --agent-socket agent.sock"))
}

// offer writes one file of services.d, and withdraw removes it.
func (h *host) offer(name, services string, args ...any) {
	h.Write(fmt.Sprintf(services, args...), 0o644, "services.d", name+".hcl")
}

func (h *host) withdraw(name string) { h.must("rm services.d/%s.hcl", name) }

// virtual asks the agent's DNS for the address of a service.
func (d *day) virtual(h *host, service string) string {
	d.t.Helper()
	resolver := net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) { return h.Dial("127.0.0.1:7453") }}
	var found []net.IP
	becomes(d.t, "<nil>", func() string {
		var err error
		found, err = resolver.LookupIP(d.t.Context(), "ip4", service+".virtual.mesh.")
		return fmt.Sprint(err)
	})
	return found[0].String()
}

// startPebble runs the ACME CA that Let's Encrypt has for tests. It returns the settings of servers that use it, and
// those of clients that trust it.
func (d *day) startPebble() (issuer string, customer *tls.Config) {
	o := d.outside
	o.must("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble -addext subjectAltName=IP:%s -keyout pebble.key -out pebble.pem", o.Address)
	o.Start("pebble", "env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", d.pebble, "-config", o.Write(`{"pebble": {
  "listenAddress": ":14000", "managementListenAddress": ":15000", "certificate": "pebble.pem", "privateKey": "pebble.key",
  "httpPort": 80, "tlsPort": 443, "keyAlgorithm": "ecdsa", "retryAfter": {"authz": 1, "order": 1}
}}`, 0o644, "pebble.json"))
	customer = &tls.Config{RootCAs: x509.NewCertPool()}
	root := o.output("curl -sS --noproxy '*' --cacert pebble.pem https://%s:15000/roots/0", o.Address)
	says(d.t, "BEGIN CERTIFICATE", root)
	customer.RootCAs.AppendCertsFromPEM([]byte(root()))
	return fmt.Sprintf(`acme_issuers = [{ name = "pebble", directory = "https://%s:14000/dir", ca_file = %q, agree_to_terms = true, gateways = ["edge"] }]`,
		o.Address, o.Path("pebble.pem")), customer
}
