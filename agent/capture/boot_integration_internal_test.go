//go:build integration && linux

package capture

import (
	"encoding/json"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
)

// probeBootRules calls the rig from a second network namespace and as local users, and prints the calls that got a response.
// Nothing listens, so a reset or an ICMP error shows that the rules let the packet through.
const probeBootRules = `import ctypes, os, select, socket, subprocess
calls = {}
def call(name, source, host, port, kind=socket.SOCK_STREAM):
    s = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind | socket.SOCK_NONBLOCK)
    s.bind((source, 0))
    s.connect_ex((host, port))
    if kind == socket.SOCK_DGRAM: s.send(b"x")
    calls[s] = name
for name, uid in ("root", 0), ("own-user", 1001), ("excluded-user", 1002), ("other-user", 1003):
    os.seteuid(uid); call(name, "", "127.0.0.1", 8080); os.seteuid(0)
rig = os.getppid()
assert ctypes.CDLL(None).unshare(0x40000000) == 0
subprocess.run(f"""ip link add far type veth peer name near netns {rig}; ip link set far up
for a in 192.0.2.2/24 192.0.2.130/24 "2001:db8::2/32 nodad" "2001:db8:1::2/32 nodad"; do ip addr add $a dev far; done
nsenter -t {rig} -n sh -ec 'ip addr add 192.0.2.1/24 dev near; ip addr add 2001:db8::1/32 dev near nodad; ip link set near up'""", shell=True, check=True)
for host in "192.0.2.1", "2001:db8::1": # resolve the neighbors
    try: socket.create_connection((host, 1), 30)
    except ConnectionRefusedError: pass
call("outsider", "192.0.2.2", "192.0.2.1", 8080)
call("outsider6", "2001:db8::2", "2001:db8::1", 8080)
call("published", "192.0.2.2", "192.0.2.1", 8083)
call("redirected", "192.0.2.2", "192.0.2.1", 80)
call("udp", "192.0.2.2", "192.0.2.1", 8082, socket.SOCK_DGRAM)
call("other-udp", "192.0.2.2", "192.0.2.1", 8080, socket.SOCK_DGRAM)
call("excluded", "192.0.2.130", "192.0.2.1", 8080)
call("excluded6", "2001:db8:1::2", "2001:db8::1", 8080)
call("permissive", "192.0.2.2", "192.0.2.1", 8081)
call("ssh", "192.0.2.2", "192.0.2.1", 22)
for s, name in calls.items():
    if select.select([s], [], [], 0.1)[0]: print(name, end=" ")`

// newBootRig returns a rig whose rules can be saved, which requires valid service names.
func newBootRig(t *testing.T) *reloadRig {
	t.Helper()

	r := newReloadRig(t)
	r.rules.Callers[0].Service = catalog.Name{Namespace: "default", Name: "web"}
	r.rules.Protected[0].Service = catalog.Name{Namespace: "default", Name: "db"}

	return r
}

// saveBeforeBoot returns a data directory in which an earlier boot saved the rig's rules.
func (r *reloadRig) saveBeforeBoot(mode Mode) statedir.Dir {
	dir, err := statedir.Open(r.dir + "/state")
	r.must(err)

	data, err := json.Marshal(state{Mode: mode, Boot: "earlier", Networks: map[string]*Rules{"": r.rules}})
	r.must(err)
	r.must(dir.Write(stateFile, data))

	return dir
}

func TestBootRulesNeedNoNft(t *testing.T) {
	r := newBootRig(t)
	service := r.rules.Protected[0].Service

	r.rules.Callers = []Caller{{Service: service, Port: 15100, Match: Match{User: 1001}}}
	r.rules.ExcludedUsers = []uint32{1002}
	r.rules.ExcludedAddresses = []netip.Prefix{parsePrefix("192.0.2.128/25"), parsePrefix("2001:db8:1::/48")}
	r.rules.Protected = []Protected{
		{Service: service, Transport: "tcp", Port: 22},
		{Service: service, Transport: "tcp", Port: 8080},
		{Service: service, Transport: "tcp", Port: 8081, Permissive: time.Now().Add(time.Hour)},
		{Service: service, Transport: "udp", Port: 8082},
		{Service: service, Transport: "tcp", Port: 8083},
	}
	dir := r.saveBeforeBoot(On)

	realNft := r.shell("command -v nft")
	r.shell(`nft 'table ip engine { chain publish { type nat hook prerouting priority -100;
		tcp dport 8083 redirect to :9000; tcp dport 80 redirect to :8080; }; }'`)
	r.wrapNft("exit 1")

	for range 2 {
		if _, err := Restore(t.Context(), dir); err == nil {
			t.Fatal("Restore succeeded without nft")
		}
	}

	const want = "root own-user excluded-user other-udp excluded excluded6 permissive ssh"
	if got := r.shell(`python3 -c "$0"; true`, probeBootRules); got != want {
		t.Errorf("these calls got through: %s\nwant: %s", got, want)
	}

	r.shell(`"$0" list table inet meshd >saved; unshare --net "$0" -f saved`, realNft) // a firewall may save them
	r.must(Undo(t.Context(), dir))

	if mode, err := Restore(t.Context(), dir); mode != Off || err != nil || hasTable(tableName) {
		t.Errorf("after Undo: mode %s, error %v, table %t", mode, err, hasTable(tableName))
	}
}

func TestRestoreRetriesAndReplacesBootRules(t *testing.T) {
	r := newBootRig(t)
	r.wrapNft(`grep -q "chain protect" $input && mkdir "$0.killed" 2>/dev/null && kill -KILL $$; exec $nft "$@"`)

	_, err := Restore(t.Context(), r.saveBeforeBoot(On))
	r.must(err)

	if rules := r.shell("rmdir nft.killed; nft list ruleset"); strings.Contains(rules, "boot_") || !strings.Contains(rules, "chain protect") {
		t.Errorf("want only the full rules, got:\n%s", rules)
	}
}

func TestBootReportsOpenPorts(t *testing.T) {
	for name, test := range map[string]struct {
		mode         Mode
		listen, link string
		restore      bool
		reported     bool
	}{
		"late restore":       {mode: On, listen: ":8080", link: "up", restore: true, reported: true},
		"no restore":         {mode: On, listen: ":8080", link: "up", reported: true},
		"before the network": {mode: On, listen: ":8080", link: "down", restore: true},
		"before the service": {mode: On, listen: ":8081", link: "up", restore: true},
		"only on loopback":   {mode: On, listen: "127.0.0.1:8080", link: "up"},
		"unconfirmed":        {mode: Unconfirmed, listen: ":8080", link: "up", restore: true},
	} {
		t.Run(name, func(t *testing.T) {
			r := newBootRig(t)
			r.rules.Protected[0].Port = 8080
			dir := r.saveBeforeBoot(test.mode)

			r.serveEcho(test.listen)
			r.shell("ip link add near type veth peer name far; ip link set near " + test.link)

			if test.restore {
				_, err := Restore(t.Context(), dir)
				r.must(err)
			}

			r.shell("ip link set near up")

			for range 2 { // the report survives a restart of the agent
				m := Open(Agent{Dir: dir, Log: slog.New(slog.DiscardHandler)})
				m.finishBoot(t.Context())

				if warning := m.Status().OpenAtBoot; strings.Contains(warning, "8080/tcp (db)") != test.reported {
					t.Errorf("got the warning %q, want one: %t", warning, test.reported)
				}
			}

			if hasTable(tableName) != (test.mode == On) {
				t.Errorf("table loaded: %t, in mode %s", hasTable(tableName), test.mode)
			}
		})
	}
}

func TestOnlyPortOwnersAwaitBootRules(t *testing.T) {
	r := newBootRig(t)
	r.rules.Callers = []Caller{
		{Service: r.rules.Protected[0].Service, Match: Match{Unit: true, Cgroup: "/db.service"}},
		{Service: r.rules.Callers[0].Service, Match: Match{Unit: true, Cgroup: "/web.service"}},
	}
	dir := r.saveBeforeBoot(On).Path("")

	if !needsBootRules(dir, "/db.service") || needsBootRules(dir, "/web.service") {
		t.Error("want db to wait, and web to start")
	}

	r.must(r.rules.loadBootRules(r.rules.bootPorts()))

	if needsBootRules(dir, "/db.service") {
		t.Error("db still waits after its port was closed")
	}
}
