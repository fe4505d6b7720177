//go:build integration

package e2e_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	captureWeb, captureCron, captureStranger = 61001, 61002, 61003

	captureURL     = "http://api.virtual.mesh/"
	captureCallers = `
service "web" {
  workload { user = "61001" }
}
service "cron" {
  workload { user = "61002" }
}
`
	// captureState prints all that capture might change.
	captureState = `nft -s list ruleset; for f in -4 -6; do ip $f rule; ip $f route show table all | grep -v -e fe80: -e ff00:; done; ` +
		`sysctl -a -r 'forward|rp_filter|route_localnet|nonlocal|accept_local|mark' 2>/dev/null`
)

// captureRig is a host that captures, and one that it calls.
type captureRig struct {
	*cluster
	near, far *member
	public    string // a folder for all users
}

func newCaptureRig(t *testing.T) *captureRig {
	t.Helper()
	r := &captureRig{cluster: newCluster(t), public: t.TempDir()}
	if err := os.Chmod(filepath.Dir(r.public), 0o755); err != nil {
		t.Fatal(err)
	}
	r.near, r.far = r.prepare("near"), r.join("far", "api,db,echo,multi")
	r.near.Write(tail(r.near.agentConfig, 100)+fmt.Sprintf(`
dns { addresses = ["127.0.0.1:53"] }
capture {
  exclude_users     = ["61005"]
  exclude_addresses = [%q, "251.0.0.0/8"]
}`, r.server.Address), 0o600, "agent.hcl")
	r.near.Write("nameserver 127.0.0.1\n", 0o644, "resolv.conf")
	r.near.Write(r.token("near", "web,cron,twin,shop,bench"), 0o600, "join.token")
	r.near.define("callers.hcl", captureCallers)
	captureServe(r.far.host, ":8080", "far")
	serveEcho(r.far.Listen(":8070"))
	r.far.define("api.hcl", apiDefinition)
	return r
}

// captureServe answers with a name, and with the service that the mesh says has called.
func captureServe(h *host, address, name string) {
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		caller := r.Header.Get("X-Forwarded-Client-Cert")
		_, _ = fmt.Fprintf(w, "%s sees <%s>", name, caller[strings.LastIndexByte(caller, '/')+1:])
	})}
	go server.Serve(h.Listen(address)) //nolint:errcheck // it ends with Close
	h.T.Cleanup(func() { _ = server.Close() })
}

func captureSays(t *testing.T, want string, get func() string) time.Duration {
	t.Helper()
	return check.Within(t, check.Timeout, "want "+want, func() string {
		if got := get(); !strings.Contains(got, want) {
			return "got " + got
		}
		return ""
	})
}

func captureHas(t *testing.T, got string, wants ...string) {
	t.Helper()
	for _, want := range wants {
		if !strings.Contains(strings.Join(strings.Fields(got), " "), want) {
			t.Errorf("want %q in:\n%s", want, got)
		}
	}
}

func (r *captureRig) start() {
	r.near.startAgent()
	r.near.startProxy()
	captureSays(r.t, "is running configuration", func() string { return r.ctl("check", "--local", "--verbose") })
	captureSays(r.t, "api,default:http,1,1", func() string { return r.meshctl(0, "services", "-o", "csv").Stdout })
}

func (r *captureRig) ctl(args ...string) string {
	out := r.near.Run("meshctl", append(args, "--agent-socket", r.near.Path("agent.sock"))...)
	return fmt.Sprint(out.Stdout, out.Stderr, "exit ", out.Code)
}

func (r *captureRig) status() string { return r.ctl("capture", "status") }

// as runs a program as a user, with the agent as its resolver.
func (r *captureRig) as(user int, args ...string) string {
	out := r.near.Run("unshare", append([]string{"--mount", "sh", "-ec", `mount --bind resolv.conf /etc/resolv.conf; cd /; exec env -i PATH=/usr/bin:/bin "$@"`, "sh"},
		asUser(strconv.Itoa(user), args...)...)...)
	return out.Stdout + out.Stderr
}

func (r *captureRig) get(user int, args ...string) func() string {
	return func() string { return r.as(user, append([]string{"curl", "-sS", "--max-time", "10"}, args...)...) }
}

// within runs f where its sockets are a user's.
func (r *captureRig) within(user int, f func()) {
	r.near.Inside(func() {
		_ = unix.Setfsuid(user) // of this thread alone, which ends with f
		f()
	})
}

func (r *captureRig) dial(user int, address string) (c net.Conn, err error) {
	r.within(user, func() { c, err = net.DialTimeout("tcp", address, 30*time.Second) })
	if err == nil {
		r.t.Cleanup(func() { _ = c.Close() })
	}
	return c, err
}

func (r *captureRig) connect(address string) net.Conn {
	r.t.Helper()
	c, err := r.dial(captureWeb, address)
	if err != nil {
		r.t.Fatal(err)
	}
	return c
}

func (r *captureRig) refused(user int, address string) time.Duration {
	r.t.Helper()
	began := time.Now()
	if _, err := r.dial(user, address); !errors.Is(err, syscall.ECONNREFUSED) {
		r.t.Errorf("user %d to %s: %v, want it refused", user, address, err)
	}
	return time.Since(began)
}

// virtual returns port 80 of a service's address.
func (r *captureRig) virtual(service string) (address string) {
	r.t.Helper()
	captureSays(r.t, "STREAM", func() string { address = r.as(0, "getent", "ahostsv4", service+".virtual.mesh"); return address })
	return strings.Fields(address)[0] + ":80"
}

func (r *captureRig) portOf(service string) string {
	r.t.Helper()
	var s capture.Status
	if err := json.NewDecoder(strings.NewReader(r.ctl("capture", "status", "-o", "json"))).Decode(&s); err != nil {
		r.t.Fatal(err)
	}
	i := slices.IndexFunc(s.Callers, func(c capture.Caller) bool { return c.Service.Name == service })
	if i < 0 {
		r.t.Fatalf("%s is not captured: %+v", service, s)
	}
	return fmt.Sprint("127.0.0.1:", s.Callers[i].Port)
}

const captureJava = `class Call {
  public static void main(String[] args) throws Exception {
    System.out.write(java.net.URI.create(args[0]).toURL().openStream().readAllBytes());
    System.out.flush();
  }
}`

// TestCaptureApplications: programs that know nothing of the mesh are denied, then allowed, each as its user's service.
func TestCaptureApplications(t *testing.T) {
	t.Parallel()
	r := newCaptureRig(t)
	r.far.define("db.hcl", "service \"db\" {\n port = 5432\n protocol = \"tcp\"\n}\n")
	r.start()
	data, postgres := r.public+"/postgres", postgresBin(t)
	t.Cleanup(func() { _ = os.RemoveAll(data) }) // the search for secrets would take long there
	if out := r.far.Run("sh", "-ec", `javac -J-XX:TieredStopAtLevel=1 -d "$1" "$2"; install -d -o postgres "$3"
setpriv --reuid postgres "$4/initdb" --no-sync --auth=trust --locale=C -D "$3"`, "sh", r.public, r.far.Write(captureJava, 0o644, "Call.java"), data, postgres); out.Code != 0 {
		t.Fatal(out)
	}
	r.far.serve(5432, "setpriv", asUser("postgres", postgres+"/postgres", "-D", data, "-c", "unix_socket_directories=")[1:]...)
	captureSays(t, "db,default:tcp,1,1", func() string { return r.meshctl(0, "services", "-o", "csv").Stdout })
	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "capture is on", "web user 61001 captured", "cron user 61002 captured", "exit 0")
	r.virtual("db")

	java := check.Must(exec.LookPath("java")) // from the same JDK as javac; the users' PATH may have an older one
	programs := []struct {
		denied, allowed string
		command         []string
	}{
		{"403", "far sees <web>", []string{"curl", "-4", "-fsS", captureURL}},
		{"403", "far sees <web>", []string{"curl", "-6", "-fsS", captureURL}},
		{"403", "far sees <web>", []string{java, "-XX:-UsePerfData", "-cp", r.public, "Call", captureURL}},
		{"403", "far sees <web>", []string{"python3", "-c", "import sys, urllib.request as u; print(u.urlopen(sys.argv[1]).read())", captureURL}},
		{"port 5432 failed", "forty-two", []string{"psql", "-XAt", "-h", "db.virtual.mesh", "-U", "postgres", "-c", "select 'forty' || '-two'"}},
	}
	for _, p := range programs {
		captureHas(t, r.as(captureWeb, p.command...), p.denied)
	}
	captureHas(t, r.meshctl(0, "denials", "--dst", "db").Stdout, "web")
	r.meshctl(0, "intention", "allow", "web", "*", "--wait")
	for _, p := range programs {
		captureSays(t, p.allowed, func() string { return r.as(captureWeb, p.command...) })
		t.Logf("%s: %q, then %q", p.command[0], p.denied, p.allowed)
	}
	captureHas(t, r.get(captureCron, "-f", captureURL)(), "403")
	r.meshctl(0, "intention", "allow", "cron", "api", "--wait")
	captureSays(t, "far sees <cron>", r.get(captureCron, captureURL))
	t.Logf("two users are web and cron; a third is refused in %s", r.refused(captureStranger, r.virtual("api")))
	captureHas(t, r.get(captureStranger, "-6", captureURL)(), "(7)")
	r.refused(0, r.virtual("api"))

	echo, began := r.virtual("echo"), time.Now()
	exchange(t, r.connect(echo), "the first use waits, and does not fail")
	t.Logf("a first use takes %s", time.Since(began))
	r.severalPorts()
	r.compareCPU()
}

func (r *captureRig) severalPorts() {
	captureServe(r.far.host, ":8081", "one")
	captureServe(r.far.host, ":8082", "two")
	r.far.define("multi.hcl", `service "multi" {
  ports = [{ name = "one", port = 8081, protocol = "http" }, { name = "two", port = 8082, protocol = "http", default = true }]
}`)
	captureSays(r.t, "one sees <web>", r.get(captureWeb, "multi.virtual.mesh:8081"))
	captureHas(r.t, r.get(captureWeb, "multi.virtual.mesh")(), "two sees <web>")
	captureHas(r.t, r.get(captureWeb, "multi.virtual.mesh:8083")(), "curl: (")
	captureHas(r.t, r.get(captureWeb, "250.1.2.3")(), "curl: (")
	captureHas(r.t, r.get(0, "127.0.0.1:7491/metrics")(), `reason="unknown-destination"`)
}

// compareCPU prints what the client and its proxy spend, the kernel's work for them included.
func (r *captureRig) compareCPU() {
	r.near.define("bench.hcl", "service \"bench\" {\n upstream \"api\" { local_port = 9191 }\n}\n")
	r.meshctl(0, "intention", "allow", "bench", "api")
	captureSays(r.t, "far sees <bench>", r.get(0, "127.0.0.1:9191"))
	spent := func() time.Duration {
		var client, proxy unix.Timespec
		process := int32(^r.near.proxy.PID()<<3 | 2)
		if err := errors.Join(unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &client), unix.ClockGettime(process, &proxy)); err != nil {
			r.t.Error(err)
		}
		return time.Duration(client.Nano() + proxy.Nano())
	}
	n, virtual := check.Size(5, 1000), r.virtual("api")
	measure := func(address string) (each time.Duration) {
		r.within(captureWeb, func() {
			before := spent()
			for range n {
				if answer := captureRequest(net.Dial("tcp", address)); !strings.Contains(answer, "far sees") {
					r.t.Errorf("%s: %s", address, answer)
					return
				}
			}
			each = (spent() - before) / time.Duration(n)
		})
		return each
	}
	for pair := range 5 {
		explicit, captured := measure("127.0.0.1:9191"), measure(virtual)
		r.t.Logf("pair %d, CPU of a connection with one request: explicit %s, captured %s, ratio %.2f", pair+1, explicit, captured, float64(captured)/float64(explicit))
	}
}

// captureRequest sends one request, and returns the answer or the error.
func captureRequest(c net.Conn, err error) string {
	if err != nil {
		return err.Error()
	}
	defer c.Close() //nolint:errcheck // it is read to its end
	_ = c.SetDeadline(time.Now().Add(check.Timeout))
	_, _ = io.WriteString(c, "GET / HTTP/1.1\r\nHost: api\r\nConnection: close\r\n\r\n") // reading fails, too
	answer, err := io.ReadAll(c)
	return fmt.Sprint(string(answer), err)
}

// TestCaptureRules follows one host from its first plan to off.
func TestCaptureRules(t *testing.T) {
	t.Parallel()
	r := newCaptureRig(t)
	before := r.near.Run("sh", "-c", captureState)
	captureServe(r.near.host, ":9000", "shop")
	r.defineShop("")
	direct := r.far.connect(r.near.Address + ":9000")
	old := r.connect(r.far.Address + ":8070")
	captureHas(t, r.ctl("capture", "plan", "--config", r.near.agentConfig), "meta skuid 61001", "22 (sshd)", "exit 0",
		r.far.Address+" "+r.near.Address+":9000 1 refused: shop is protected", "61001 here "+r.far.Address+":8070 1 untouched")
	if fileExists(r.near.Path("agent")) {
		t.Error("plan has made the agent's folder")
	}

	// Once the port is protected, a keepalive probe on this connection could count as one more call.
	check.NoError(t, direct.Close())

	r.start()
	r.meshctl(0, "intention", "allow", "web", "*")
	captureHas(t, r.ctl("capture", "confirm"), "capture is off", "exit 1")
	captureHas(t, r.ctl("capture", "on", "--confirm", "1ms"), "between 1s and 24h", "exit 2")
	r.near.Run("ip", "route", "add", "250.1.0.0/16", "dev", "eth0")
	captureHas(t, r.ctl("capture", "on"), "route to 250.1.0.0/16", "exit 1")
	r.near.Run("ip", "route", "del", "250.1.0.0/16")
	captureHas(t, r.ctl("capture", "on"), "will roll back in", "exit 0")
	captureHas(t, r.ctl("capture", "confirm"), "exit 0")
	captureHas(t, r.ctl("capture", "on"), "capture was already confirmed", "exit 0")
	if said := r.ctl("capture", "on", "--confirm", "0s"); strings.Contains(said, "warning") {
		t.Errorf("the command for scripts says:\n%s", said)
	}

	r.instanceAddresses()
	exchange(t, old, "a connection from before goes on")
	r.protection()
	r.callerAddress()
	r.sharedUser()
	r.flush()
	r.deadProxy()

	saved := r.near.Write(r.near.Run("nft", "list", "ruleset").Stdout, 0o600, "saved.nft")
	open := r.connect(r.virtual("echo"))
	exchange(t, open, "captured")
	captureHas(t, r.ctl("capture", "off"), "capture is off", "exit 0")
	_ = open.SetDeadline(time.Now().Add(check.Timeout))
	if _, err := open.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("a captured connection after off: %v, want a reset", err)
	}
	if loaded := r.near.Run("nft", "-f", saved); loaded.Code != 0 {
		t.Errorf("a firewall that was saved with our table does not load: %s", loaded.Stderr)
	}
	captureHas(t, r.status(), "capture rules that this agent does not manage", "exit 3")
	captureHas(t, r.ctl("capture", "off"), "exit 0")
	if after := r.near.Run("sh", "-c", captureState); after != before {
		t.Errorf("before:\n%v\nafter:\n%v", before, after)
	}
}

func (r *captureRig) defineShop(more string) {
	r.near.define("shop.hcl", "service \"shop\" {\n port = 9000\n protocol = \"http\"\n protect = true\n workload { user = \"61004\" }\n"+more+"\n}\n")
}

// instanceAddresses: a node advertises the address of a machine outside the mesh, and gets none of its traffic.
func (r *captureRig) instanceAddresses() {
	t, database, mistaken := r.t, r.net.host(r.t, "database"), r.prepare("mistaken")
	captureServe(database, ":8080", "the database")
	captureServe(mistaken.host, ":8080", "mistaken")
	mistaken.Write(strings.Replace(tail(mistaken.agentConfig, 100), `"`+mistaken.Address+`"`, `"`+database.Address+`"`, 1)+"\n", 0o600, "agent.hcl")
	mistaken.Write(r.token("mistaken", "other"), 0o600, "join.token")
	mistaken.define("other.hcl", "service \"other\" {\n port = 8080\n protocol = \"http\"\n}\n")
	mistaken.startAgent()
	mistaken.startProxy()
	captureSays(t, database.Address, func() string { return r.meshctl(0, "instances", "-o", "json").Stdout })
	captureHas(t, r.get(captureWeb, r.far.Address+":8080")(), "far sees <>")

	const node = "node %q {\n services = [\"*\"]\n addresses = [%q]\n}\n"
	r.meshctl(0, "apply", "-f", r.server.Write(fmt.Sprintf(node+node, "far", r.far.Address, "mistaken", mistaken.Address), 0o600, "nodes.hcl"))
	captureSays(t, "far sees <web>", r.get(captureWeb, r.far.Address+":8080"))
	captureHas(t, r.get(captureCron, "-f", r.far.Address+":8080")(), "403")
	captureHas(t, r.get(captureStranger, r.far.Address+":8080")(), "far sees <>")
	captureHas(t, r.ctl("capture", "plan"), r.far.Address+":8070 1 captured as web", mistaken.Address+" . 8080")
	r.get(captureWeb, r.virtual("other"))() // from now on, the proxy knows what the node advertises
	arrived := 0
	for range 100 {
		arrived += strings.Count(captureRequest(r.dial(captureWeb, database.Address+":8080")), "the database sees <>")
	}
	if t.Logf("%d of 100 calls reach the machine whose address another node advertises", arrived); arrived != 100 {
		t.Fail()
	}

	captureServe(r.far.host, ":8090", "replica")
	r.far.define("replica.hcl", "service \"api\" {\n id = \"replica\"\n port = 8090\n protocol = \"http\"\n}\n")
	captureSays(t, "replica sees <web>", r.get(captureWeb, r.far.Address+":8090"))
	for range 20 {
		captureHas(t, captureRequest(r.dial(captureWeb, r.far.Address+":8080")), "far sees <web>")
	}

	// A second service on the port, which sorts first and allows no caller, changes nothing.
	r.meshctl(0, "intention", "deny", "web", "admin")
	r.far.define("second.hcl", "service \"admin\" {\n port = 8080\n protocol = \"http\"\n}\n")
	captureSays(t, "admin and api share port 8080", func() string { return r.server.Run("meshctl", "--addr", r.admin(), "check", "--all").Stdout })
	captureSays(t, "403", r.get(captureWeb, "-f", "admin.virtual.mesh")) // the host has the new listing by now
	captureHas(t, r.get(captureWeb, r.far.Address+":8080")(), "far sees <web>")
	captureHas(t, r.get(captureCron, "-f", r.far.Address+":8080")(), "403")
}

func (r *captureRig) protection() {
	t, shop := r.t, r.near.Address+":9000"
	fromAfar := func() string { return captureRequest(r.far.Dial(shop)) }
	captureHas(t, fromAfar(), "refused")
	for _, address := range []string{shop, "127.0.0.1:9000", "127.1.2.3:9000", "[::1]:9000"} {
		r.refused(captureStranger, address)
		r.refused(captureWeb, address)
	}
	captureHas(t, r.get(61004, "127.0.0.1:9000")(), "shop sees <>")
	captureHas(t, r.get(61005, "127.0.0.1:9000")(), "shop sees <>")
	captureHas(t, captureRequest(r.server.Dial(shop)), "shop sees <>")
	for _, excluded := range []string{"251.0.0.1", "255.255.255.255"} {
		if route := r.near.Run("ip", "route", "get", excluded).Stdout; strings.Contains(route, "dev lo") {
			t.Errorf("an excluded address has the route %s", route)
		}
	}
	captureSays(t, "shop sees <web>", r.get(captureWeb, "-6", "shop.virtual.mesh:9000"))
	captureHas(t, r.status(), "port 9000/tcp protected 9")

	r.defineShop(fmt.Sprintf("permissive = %q", time.Now().Add(15*time.Second).In(time.FixedZone("", -7*3600)).Format(time.RFC3339)))
	captureSays(t, "shop sees <>", fromAfar)
	r.near.agent.Signal(syscall.SIGSTOP) // the kernel ends it alone
	captureSays(t, "refused", fromAfar)
	r.near.agent.Signal(syscall.SIGCONT)
}

func (r *captureRig) sharedUser() {
	r.near.define("twin.hcl", "service \"twin\" {\n workload { user = \"61002\" }\n}\n")
	captureSays(r.t, "twin is not captured: it shares user 61002 with cron", r.status)
	captureHas(r.t, r.status(), "cron is not captured", "exit 3")
	r.refused(captureCron, r.virtual("api"))
	r.refused(captureCron, r.far.Address+":8080")
}

// flush: the rules come back, and while they are missing, the port of web serves nobody.
func (r *captureRig) flush() {
	t, port, open := r.t, r.portOf("web"), r.connect(r.virtual("echo"))
	exchange(t, open, "before")
	r.refused(captureStranger, port)
	r.refused(captureWeb, port)
	for _, damage := range []string{"nft flush ruleset", "nft flush chain inet meshd streams", "ip rule del pref 740", "ip route flush table 7443"} {
		r.near.Run("sh", "-c", damage)
		took := captureSays(t, "whole", func() string {
			return r.near.Run("sh", "-c", "nft list chain inet meshd streams | grep redirect && ip route get 240.0.0.1 && echo whole").Stdout
		})
		check.Target(t, "the repair after "+damage, took, time.Second)
		exchange(t, open, "after")
	}
	captureHas(t, r.ctl("check", "--local"), "the agent is not running as a systemd service")
	r.near.agent.Kill()
	exchange(t, open, "without an agent")
	captureHas(t, r.ctl("check", "--local"), "while the agent is stopped, a firewall reload")
	// Where a user namespace owns the network, as in LXC, the kernel takes fewer kinds of rules.
	rootless := r.near.Run("unshare", "-rn", "sh", "-ec", `ip link set lo up; "$0" capture restore --config agent.hcl; nft list ruleset`, bin+"/meshctl")
	captureHas(t, rootless.Stdout+rootless.Stderr, "capture is on", "redirect to")
	r.near.Run("nft", "flush", "ruleset")
	captureSays(t, "[]", func() string { return "[" + r.near.Run("nft", "list", "tables").Stdout + "]" }) // the standby table is gone, too
	if answer := captureRequest(r.dial(captureStranger, port)); strings.Contains(answer, "HTTP") {
		t.Errorf("without rules, the port of web answers: %s", answer)
	}
	captureHas(t, r.get(0, "127.0.0.1:7491/metrics")(), `reason="not-captured"} 1`)
	r.near.startAgent()
	captureHas(t, r.firstStatus(), `"callers"`)
	captureSays(t, "sees <web>", r.get(captureWeb, captureURL))
	exchange(t, open, "with the next agent")
}

// firstStatus returns the first capture status that a starting agent responds with.
func (r *captureRig) firstStatus() string {
	r.t.Helper()

	var response result
	check.Eventually(r.t, "the agent responds", func() bool {
		response = r.near.Run("curl", "--silent", "--fail", "--unix-socket", "agent.sock", "http://agent/v1/agent/capture")
		return response.Code == 0
	})
	return response.Stdout
}

func (r *captureRig) deadProxy() {
	t, api, port := r.t, r.virtual("api"), r.portOf("web")
	captureSays(t, "is running configuration", func() string { return r.ctl("check", "--local", "--verbose") })
	r.near.proxy.Kill()
	t.Logf("without a proxy, calls are refused after %s", captureSays(t, "refused", func() string { return captureRequest(r.dial(captureWeb, api)) }))
	r.refused(captureWeb, r.far.Address+":8080")
	r.connect(r.server.Address + ":7400")

	// Another user's program happens to take the port.
	r.within(captureStranger, func() {
		l, err := net.Listen("tcp", port)
		if err != nil {
			t.Error(err)
			return
		}
		t.Cleanup(func() { _ = l.Close() })
	})
	captureHas(t, r.get(captureWeb, "--connect-timeout", "0.5", "-w", "connections: %{num_connects}", api)(), "connections: 0")
	r.near.startProxy()
	captureSays(t, "sees <web>", r.get(captureWeb, "--connect-timeout", "0.5", api))
}

// TestCaptureAfterARestart: the guide restarts the agent and turns capture on in the next line, before the proxy is back.
func TestCaptureAfterARestart(t *testing.T) {
	t.Parallel()
	r := newCaptureRig(t)
	r.start()
	r.near.agent.Kill()
	r.near.proxy.Signal(syscall.SIGSTOP)
	r.near.startAgent()
	captureSays(t, "exit 0", r.status)
	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "mesh-proxy is not connected to the agent", "exit 1")
	time.AfterFunc(time.Second, func() { _ = syscall.Kill(r.near.proxy.PID(), syscall.SIGCONT) }) // a proxy that is late
	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "capture is on", "exit 0")
}
