//go:build integration && linux

package capture

import (
	"log/slog"
	"testing"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// probeArrival gives the rig its floating addresses, calls it from a second network namespace, and prints the addresses that
// accepted a connection.
const probeArrival = `import ctypes, os, socket, subprocess
rig = os.getppid()
listener = socket.create_server(("::", 8080), family=socket.AF_INET6, dualstack_ipv6=True)
assert ctypes.CDLL(None).unshare(0x40000000) == 0
subprocess.run(f"""ip link add far type veth peer name near netns {rig}; ip link set far up
ip addr add 192.0.2.2/24 dev far; ip addr add 2001:db8::2/32 dev far nodad
nsenter -t {rig} -n sh -ec 'for n in 1 100; do ip addr add 192.0.2.$n/24 dev near; ip addr add 2001:db8::$n/32 dev near nodad; done
ip link set near up'""", shell=True, check=True)
for host in "192.0.2.1", "192.0.2.100", "2001:db8::1", "2001:db8::100":
    try: socket.create_connection((host, 1), 30) # resolve the neighbor
    except ConnectionRefusedError: pass
    try: socket.create_connection((host, 8080), 0.3); print(host, end=" ")
    except OSError: pass`

// floatingInputs has a closed service at an IPv4 address, and a protected one at an IPv6 address.
func floatingInputs() Inputs {
	closed := catalog.Definition{Name: "db", Address: "192.0.2.100", Port: 8080, Adoptable: true}
	protected := catalog.Definition{Name: "cache", Address: "2001:db8::100", Port: 8080, Protect: true}

	return Inputs{
		Services: &source.Snapshot{Services: []source.Service{{Definition: closed}, {Definition: protected}}},
		Ranges:   catalog.VirtualRanges{}.WithDefaults("mesh"),
		Stages:   Stages{Local: map[catalog.Name]LocalStage{closed.Ref(): {Stage: catalog.StageClosed}}},
	}
}

// rederive replaces the rig's rules with the ones that an agent derives from floatingInputs after a reboot.
func (r *reloadRig) rederive(t *testing.T, wantStage catalog.Stage, wantProtected int) {
	t.Helper()

	m := Open(Agent{Dir: r.saveBeforeBoot(On), Log: slog.New(slog.DiscardHandler), Inputs: floatingInputs})
	m.Update(t.Context())
	r.rules = m.Rules()[0]

	if stage := r.rules.Adoptable[0].Stage; stage != wantStage || len(r.rules.Protected) != wantProtected {
		t.Errorf("reported stage %q and the ports %v, want %s and %d ports", stage, r.rules.Protected, wantStage, wantProtected)
	}
}

func (r *reloadRig) wantOpenAfterArrival(t *testing.T, want string) {
	t.Helper()

	if got := r.shell(`python3 -c "$0" || exit`, probeArrival); got != want {
		t.Errorf("the port is open at %q, want %q", got, want)
	}
}

func TestRulesPrecedeAnAddress(t *testing.T) {
	for name, load := range map[string]func(*reloadRig){
		"boot rules": func(r *reloadRig) { r.must(r.rules.loadBootRules(r.rules.bootPorts())) },
		"full rules": func(r *reloadRig) { r.shell(`echo "$0" | nft -f -`, r.rules.Script(0)) },
	} {
		t.Run(name+" on a cold standby", func(t *testing.T) {
			r := newBootRig(t)
			r.rederive(t, catalog.StageEnforced, 0)

			load(r)
			r.wantOpenAfterArrival(t, "192.0.2.1 2001:db8::1")
			r.shell("nft list table inet meshd >saved; unshare --net nft -f saved") // a firewall may save them
		})

		t.Run(name+" on a former holder", func(t *testing.T) {
			r := newBootRig(t)
			r.shell("ip addr add 192.0.2.100/32 dev lo")
			r.rederive(t, catalog.StageClosed, 1)

			r.shell("ip addr del 192.0.2.100/32 dev lo")
			for range 2 {
				r.rederive(t, catalog.StageEnforced, 0)
			}

			load(r)
			r.wantOpenAfterArrival(t, "")
		})
	}
}

func TestOnlyAnExactBindShowsThatAnApplicationIsLocal(t *testing.T) {
	t.Run("wildcard", func(t *testing.T) {
		r := newBootRig(t)
		r.serveEcho(":8080")
		r.rederive(t, catalog.StageEnforced, 0)
	})

	t.Run("exact", func(t *testing.T) {
		r := newBootRig(t)
		r.shell("sysctl -w net.ipv4.ip_nonlocal_bind=1 net.ipv6.ip_nonlocal_bind=1")
		r.serveEcho("192.0.2.100:8080")
		r.serveEcho("[2001:db8::100]:8080")
		r.rederive(t, catalog.StageClosed, 2)

		if len(r.rules.Dialed.Ports) != 1 {
			t.Error("the standby's port can't preserve addresses")
		}
	})
}
