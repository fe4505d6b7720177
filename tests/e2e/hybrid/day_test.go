//go:build integration

package hybrid_test

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestDay runs one fleet with every feature on, and checks the claims in docs/guide/outage.md. Clients call all the time.
// No request may be lost unless the event explains it, and in the evening each machine is as it was in the morning.
func TestDay(t *testing.T) {
	d := newDay(t)
	defer d.printTable()
	withoutMesh := d.survey()

	d.during("two meshes of the latest release start", d.start)
	d.during("the servers are upgraded", d.upgradeServers)
	d.during("agents and proxies are upgraded", d.upgradeHosts)
	plainMesh := d.survey()

	d.during("containers and Nomad come in", d.platformsOn)
	d.during("capture is turned on", d.captureOn)
	d.during("the sites are paired", d.peeringOn)
	d.during("Consul is bridged", d.consulOn)
	d.during("egress is opened", d.egressOn)
	d.during("ingress gets a certificate by ACME", d.ingressOn)

	for end := time.Now().Add(check.Size(0, 10*time.Minute)); ; {
		d.during("the proxy of a VM is killed", d.killProxy)
		d.during("a canary takes all traffic", d.goodCanary)
		d.during("a bad canary is taken back", d.badCanary)
		d.during("both sites rotate their roots", d.rotate)
		d.during("rotation, killed leader, redeploy and renewal at once", d.allAtOnce)
		d.during("all agents and proxies restart", d.upgradeHosts)
		if time.Now().After(end) || t.Failed() {
			break
		}
	}
	d.healthy()
	d.surveySees(withoutMesh, "front: nftables", "front: rule", "front: route", "front: socket", "front: process", "front: file", "shop: nftables", "cron: socket")

	d.during("undo: ingress, egress and the bridge", d.doorsOff)
	d.during("undo: the rollout and the peering", func() { d.rolloutOff(); d.peeringOff() })
	d.during("undo: capture, DNS, containers and Nomad", func() { d.captureOff(); d.platformsOff() })
	d.healthy()

	// A host keeps the mesh port open for the connections of a departed service. The Docker host does so only if
	// its agent saw the last container leave before it was restarted without container discovery.
	d.compare("with all features off", append(plainMesh, "edge: socket: tcp *:7443"), "docker: socket: tcp *:7443")
	d.during("undo: the hosts leave, and the servers stop", d.leave)
	d.compare("without the mesh", withoutMesh)
}

// The flows, each named after its way.
const (
	vmToVM       = "web to api"
	capturedVM   = "reports, captured, to api"
	capturedBox  = "shop, a captured container, to api"
	capturedTask = "cron, a captured allocation, to api"
	westToEast   = "west to api"
	eastToWest   = "orders to shop to billing to west"
	toConsul     = "sales to crm in Consul"
	fromConsul   = "Consul to api"
	proxied      = "buyer by its forward proxy and a gateway to the supplier"
	capturedOut  = "shop, captured, to the supplier"
	ingressShop  = "customers to shop to billing to west"
	ingressAPI   = "customers to api"
)

const (
	anyAPI      = `api-\d+`
	wholeChain  = "shop > billing > ledger"
	reportsUser = 61001
	buyerUser   = 61002
)

func (d *day) sites() []*site { return []*site{d.east, d.west} }

func (d *day) hosts() []*host { return slices.Concat(d.east.hosts, d.west.hosts) }

// healthy: nothing is left for an operator to do.
func (d *day) healthy() {
	d.t.Helper()
	for _, s := range d.sites() {
		s.ctl("check --all --wait")
	}
	for _, h := range d.hosts() {
		h.local("check --local --wait")
	}
}

func (d *day) start() {
	for _, s := range d.sites() {
		s.found()
	}
	d.front.offer("web", `service "web" {
  upstreams = [
    { service = "api", local_port = 9191 },
    { service = "api", local_port = 9192, port = "grpc" },
    { service = "api", local_port = 9193, port = "tcp" },
  ]
}`)
	d.back.offer("api", apiOnVM, "")
	d.store.offer("ledger", "service \"ledger\" {\n port = 8080\n protocol = \"http\"\n}")
	d.east.allow("web", "api")
	web := dialAs(d.front.Host, 0)
	d.begin(vmToVM, anyAPI, append(plainClients(web, "127.0.0.1:9191"), tcpClient(web, "127.0.0.1:9193"), grpcClient(d.t, web, "127.0.0.1:9192"))...)
}

const apiOnVM = `service "api" {
  meta = { version = "1" }
  ports = [
    { name = "http", port = 8080, protocol = "http", default = true },
    { name = "grpc", port = 8081, protocol = "grpc" },
    { name = "tcp", port = 8082, protocol = "tcp" },
  ]
  %s
}`

func (d *day) upgradeServers() {
	for _, s := range d.sites() {
		s.restartServers(func(h *host) { h.install(bin) })
	}
}

func (d *day) upgradeHosts() {
	for _, h := range d.hosts() {
		h.install(bin)
		h.restartAgent()
		h.local("proxy restart")
	}
}

func (d *day) platformsOn() {
	d.docker.reconfigure("containers {}\ndns { forward = \"off\" }")
	d.nomad.reconfigure("nomad {}\ndns { forward = \"off\" }")
	for _, service := range []string{"shop", "billing"} {
		says(d.t, "passing", d.east.server.output("meshctl instances %s", service))
	}
}

func (d *day) capturing() []*host { return []*host{d.front, d.back, d.docker.host, d.nomad} }

func (d *day) captureOn() {
	d.front.reconfigure("dns {}")
	d.front.offer("reports", "service \"reports\" {\n workload { user = \"%d\" }\n}", reportsUser)
	d.back.offer("api", apiOnVM, "protect = true")
	d.east.apply("capture", `
intention "reports" "api" { action = "allow" }
intention "shop" "api" { action = "allow" }
intention "cron" "api" { action = "allow" }`)
	for _, h := range d.capturing() {
		h.local("capture on --confirm 60s")
		h.local("capture confirm")
	}
	api := d.virtual(d.front, "api")
	d.begin(capturedVM, anyAPI, plainClients(dialAs(d.front.Host, reportsUser), api)...)
	d.begin(capturedBox, anyAPI, plainClients(dialAs(d.shop, 0), api)...)
	d.begin(capturedTask, anyAPI, plainClients(dialAs(d.cron, 0), api)...)
	says(d.t, "refused", d.back.output(asUser+"%d app call http 8080", reportsUser))
}

func (d *day) peeringOn() {
	d.west.ctl("peer join east --token-file %s", d.west.server.Write(d.east.ctl("peer token west"), 0o600, "peer.token"))
	d.edge.offer("mesh-gateway", "service \"mesh-gateway\" {\n mesh_gateway { wan_address = \"%s:7444\" }\n}", d.edge.Address)
	d.gate.offer("mesh-gateway", "service \"mesh-gateway\" {\n mesh_gateway {}\n}")
	d.east.apply("peering", `
export "api" { to = ["west"] }
intention "west:audit" "api" { action = "allow" }
intention "orders" "shop" { action = "allow" }
intention "shop" "billing" { action = "allow" }`)
	d.west.apply("peering", `
export "ledger" { to = ["east"] }
intention "east:billing" "ledger" { action = "allow" }`)
	d.store.offer("audit", "service \"audit\" {\n upstream \"east:api\" { local_port = 9191 }\n}")
	d.front.offer("orders", "service \"orders\" {\n upstream \"shop\" { local_port = 9201 }\n}")
	d.begin(westToEast, anyAPI, plainClients(dialAs(d.store.Host, 0), "127.0.0.1:9191")...)
	d.begin(eastToWest, wholeChain, plainClients(dialAs(d.front.Host, 0), "127.0.0.1:9201")...)
}

func (d *day) consulOn() {
	d.east.apply("consul", `
intention "sales" "crm" { action = "allow" }
intention "consul" "api" { action = "allow" }`)
	d.bridge(fmt.Sprintf(`export = { address = %q, services = [{ service = "api", local_port = 21001 }] }`, d.edge.Address))
	d.front.offer("sales", "service \"sales\" {\n upstream \"crm\" { local_port = 9202 }\n}")
	d.begin(toConsul, "crm", plainClients(dialAs(d.front.Host, 0), "127.0.0.1:9202")...)
	becomes(d.t, d.edge.Address+":21001", d.apiInConsul(true))
	d.begin(fromConsul, anyAPI, plainClients(dialAs(d.outside.Host, 0), d.edge.Address+":21001")...)
}

func (d *day) bridge(export string) {
	d.edge.reconfigure(fmt.Sprintf(`catalog "consul" {
  token_file = %q
  import     = { services = ["crm"], protocols = { crm = "http" } }
  %s
}`, d.edge.Write(consultest.RootToken, 0o600, "consul.token"), export))
}

// apiInConsul looks the service up as Consul's clients do.
func (d *day) apiInConsul(passingOnly bool) func() string {
	return func() (addresses string) {
		entries, _, err := d.consul.Health().Service("api", "", passingOnly, nil)
		check.NoError(d.t, err)
		for _, e := range entries {
			addresses += fmt.Sprint(e.Service.Address, ":", e.Service.Port)
		}
		return addresses
	}
}

func (d *day) egressOn() {
	d.east.apply("egress", `
egress "supplier.example.test" {
  service   = "supplier"
  addresses = ["%s/32"]
  gateways  = ["edge"]
}
intention "buyer" "supplier" { action = "allow" }
intention "shop" "supplier" { action = "allow" }`, d.outside.Address)
	d.front.offer("buyer", "service \"buyer\" {\n forward_proxy { port = 3128 }\n workload { user = \"%d\" }\n}", buyerUser)
	d.begin(proxied, "supplier", httpClients("http://supplier.example.test/", &http.Transport{
		DialContext: dialAs(d.front.Host, buyerUser), Proxy: http.ProxyURL(&url.URL{Scheme: "http", Host: "127.0.0.1:3128"}),
	})...)
	d.begin(capturedOut, "supplier", httpClients("http://supplier.example.test/", &http.Transport{DialContext: dialTo(d.shop, d.outside.Address+":80")})...)
}

func (d *day) ingressOn() {
	issuer, customer := d.startPebble()
	d.east.restartServers(func(h *host) { h.must("echo '%s' >>server.hcl", issuer) })
	d.edge.offer("edge", "service \"edge\" {\n gateway {}\n}")
	d.east.apply("ingress", `
gateway "edge" {
  listeners = [{ name = "http", port = 80, protocol = "http" }, { name = "https", port = 443, protocol = "https" }]
  certificate "shop" {
    acme = { issuer = "pebble", hosts = ["shop.example.test"] }
  }
  site "shop" {
    hosts   = ["shop.example.test"]
    service = "shop"
    rules   = [{ match = { path_prefix = "/api/" }, to = [{ service = "api" }] }]
  }
}
intention "edge" "shop" { action = "allow" }
intention "edge" "api" { action = "allow" }`)
	d.east.ctl("ingress certificates edge --wait 50s")
	customers := func(path string, http2 bool) []client {
		return httpClients("https://shop.example.test"+path, &http.Transport{
			DialContext: dialTo(d.outside.Host, d.edge.Address+":443"), TLSClientConfig: customer.Clone(), ForceAttemptHTTP2: http2,
		})
	}
	d.begin(ingressShop, wholeChain, customers("/", true)...)
	d.begin(ingressAPI, anyAPI, customers("/api/", false)...)
}

// toAPI are the flows that end at api, in the afternoon.
func toAPI() []string {
	return []string{vmToVM, capturedVM, capturedBox, capturedTask, westToEast, fromConsul, ingressAPI}
}

// killProxy kills that of the host with version 1 of api. Its service manager starts the next one.
func (d *day) killProxy() {
	killed := time.Now()
	d.back.proxy.Kill()
	d.back.proxy.Launch()
	d.back.local("check --local --wait")
	back, hit := time.Now(), map[string]int{}
	d.reason, d.excuse = "it was on a connection to the killed proxy", func(l loss) bool {
		hit[l.client]++
		return hit[l.client] == 1 && l.ended.After(killed) && l.began.Before(back) && slices.Contains(toAPI(), l.flow)
	}
}

// canary starts the next version of api in a container, after its rollout so that it gets only its share.
func (d *day) canary(flags string) {
	d.release++
	d.east.ctl("rollout api --to version=%d --steps 25,100 --every 2s --min-requests 10 --ready-within 1m --allow-tcp", d.release)
	d.docker.must("docker run -d --name api-%[1]d -l mesh.service=api -l mesh.meta.version=%[1]d -l mesh.protect=true -l mesh.default_port=http "+
		"-l mesh.port.http=8080/http -l mesh.port.grpc=8081/grpc -l mesh.port.tcp=8082/tcp app:1 app serve -name api-%[1]d %s", d.release, flags)
}

// retire drains a version of api, and removes its container.
func (d *day) retire(version int) {
	d.east.ctl("drain api/api-%d --wait", version)
	d.more()
	d.docker.must("docker rm -f api-%d", version)
}

func (d *day) goodCanary() {
	d.canary("")
	d.east.ctl("rollout status api --wait --timeout 2m")
	d.reaches(fmt.Sprint("api-", d.release), toAPI()...)
	if d.serving > 1 {
		d.retire(d.serving)
	}
	d.serving = d.release
}

func (d *day) badCanary() {
	d.canary("-broken")
	says(d.t, "exit 3", d.east.server.output("meshctl rollout status api --wait --timeout 25s; echo exit $?"))
	d.retire(d.release)
	d.reason, d.excuse = "the bad version itself answered 500", func(l loss) bool {
		return l.answer == fmt.Sprint("api-", d.release) && strings.Contains(l.err.Error(), "status 500")
	}
}

// rotating begins a rotation. The function that it returns waits until the site has only a new root.
func (s *site) rotating() (finish func()) {
	old := s.ctl("ca roots")
	s.ctl("ca rotate")
	return func() {
		s.t.Helper()
		check.Within(s.t, 3*patience, s.name+" has rotated", seldom(func() string {
			if roots := s.ctl("ca roots"); roots == old || strings.Count(roots, "BEGIN") > 1 || strings.Contains(s.ctl("ca status"), "removing") {
				return s.ctl("ca status")
			}
			return ""
		}))
	}
}

func (d *day) rotate() {
	east, west := d.east.rotating(), d.west.rotating()
	east()
	west()
}

func (d *day) allAtOnce() {
	rotated := d.east.rotating()
	leader := d.east.leaderLast()[2]
	leader.server.Kill()
	d.scheduler.run(billing(d.release))
	leader.server.Launch()
	d.east.whole()
	serial := d.outside.output("openssl s_client -connect shop.example.test:443 </dev/null 2>/dev/null | openssl x509 -noout -serial")
	old := serial()
	d.east.ctl("ingress renew edge shop --wait 50s")
	if now := serial(); now == old || !strings.HasPrefix(now, "serial=") {
		d.t.Errorf("customers saw %s before the renewal, and %s after it", old, now)
	}
	rotated()
}

func (d *day) doorsOff() {
	d.end(ingressShop, ingressAPI, proxied, capturedOut, toConsul, fromConsul)
	d.east.ctl("delete -f ingress.hcl -f egress.hcl -f consul.hcl")
	d.edge.withdraw("edge")
	d.front.withdraw("buyer")
	d.front.withdraw("sales")
	d.bridge("")
	becomes(d.t, "", d.apiInConsul(false))
	d.edge.reconfigure("")
}

func (d *day) rolloutOff() {
	d.east.ctl("delete rollout api")
	d.retire(d.serving)
}

func (d *day) peeringOff() {
	d.end(westToEast, eastToWest)
	d.front.withdraw("orders")
	d.store.withdraw("audit")
	for _, s := range d.sites() {
		s.ctl("delete -f peering.hcl")
	}
	d.east.ctl("peer remove west")
	d.edge.withdraw("mesh-gateway")
	d.gate.withdraw("mesh-gateway")
}

func (d *day) captureOff() {
	d.end(capturedVM, capturedBox, capturedTask)
	for _, h := range d.capturing() {
		h.local("capture off")
	}
	d.east.ctl("delete -f capture.hcl")
	d.back.offer("api", apiOnVM, "")
	d.front.withdraw("reports")
}

func (d *day) platformsOff() {
	for _, h := range []*host{d.front, d.docker.host, d.nomad} {
		h.reconfigure("")
	}
}

func (d *day) leave() {
	d.end(vmToVM)
	for _, h := range d.hosts() {
		h.local("node leave")
		<-h.agent.Done()
		h.proxy.Process.Stop(d.t, 2*patience)
	}
	for _, s := range d.sites() {
		becomes(d.t, "", s.server.output("meshctl instances -A -o name"))
		for _, h := range s.servers {
			h.server.Stop()
		}
	}
}
