//go:build integration && linux

package capture

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/catalog"
)

// addServices adds closed services, which each also have a guarded port.
func (r *reloadRig) addServices(count uint16) {
	hasCgroups := !lacksFeature(r.t.Context(), cgroupProbe)
	r.rules.Callers[0].User = 1000

	var callers []Caller

	for i := range count {
		name := catalog.Name{Name: fmt.Sprint("s", i)}
		app := netip.AddrPortFrom(netip.MustParseAddr("127.0.0.1"), 5000+i)
		guarded := Protected{Service: name, Transport: "udp", Port: app.Port(), Address: netip.MustParseAddr("192.0.2.8")}

		matches := []Match{{User: 3000 + uint32(i)}}
		if hasCgroups {
			matches = append(matches,
				Match{Unit: true, Cgroup: fmt.Sprintf("/s%d.service", i)},
				Match{Cgroup: fmt.Sprint("/box", i), CgroupID: 1<<40 + uint64(i)})
		}

		for _, match := range matches {
			callers = append(callers, Caller{Service: name, Match: match, Port: 15101 + i})
		}

		r.rules.Protected = append(r.rules.Protected, Protected{Service: name, Transport: "tcp", Port: app.Port()})
		r.rules.Guarded = append(r.rules.Guarded, guarded)
		r.rules.Closed = append(r.rules.Closed, app.Port())
		r.rules.Preserved = append(r.rules.Preserved, app)
		r.rules.Localhost = append(r.rules.Localhost, LocalhostAddress{Address: app, Allowed: []catalog.Name{name}})
	}

	r.rules.Callers = append(callers, r.rules.Callers...)
}

// rulesWalked returns how many different rules each kind of traffic reaches, so retransmissions don't count.
func rulesWalked(t *testing.T, services uint16) map[string]int {
	t.Helper()

	r := newReloadRig(t)
	r.addServices(services)
	r.reconcile(0)
	r.serveEcho("127.0.0.1:5000")
	r.serveEcho("127.0.0.1:7000")
	r.shell(`ip link add out type veth peer name sink; ip link set out arp off addrgenmode none
		ip link set sink addrgenmode none; ip link set out up; ip link set sink up; ip address add 192.0.2.1/24 dev out`)

	// Only packets with this length count: a payload of 500 bytes, plus headers.
	const tally = "\t\tmeta length 520-560 counter\n"

	var script strings.Builder

	for line := range strings.Lines(r.rules.Script(0)) {
		if strings.HasPrefix(line, "\t\t") && !strings.HasPrefix(line, "\t\ttype ") {
			script.WriteString(tally)
		}

		script.WriteString(line)
	}

	reached := regexp.MustCompile(`520-560 counter packets [1-9]`)
	walked := map[string]int{}

	for name, traffic := range map[string]struct{ user, to string }{
		"unrelated TCP":          {"2000", "tcp/127.0.0.1/7000"},
		"unrelated UDP":          {"2000", "udp/127.0.0.1/7000"},
		"same port, other host":  {"2000", "udp/192.0.2.2/5000"},
		"caller to proxy":        {"1000", "tcp/240.0.0.9/80"},
		"proxy to closed port":   {"99", "tcp/127.0.0.1/5000"},
		"service to closed port": {"3000", "tcp/127.0.0.1/5000"},
	} {
		_, err := nft(t.Context(), dropTable+script.String())
		r.must(err)

		const send = `exec 3<>/dev/$0; printf %500s >&3; [[ $0 = udp* ]] || read -N 500 <&3`
		listed := r.shell(`timeout 30 setpriv --reuid "$0" bash -ec "$1" "$2"; nft list table inet meshd`,
			traffic.user, send, traffic.to)

		walked[name] = len(reached.FindAllString(listed, -1))
		if walked[name] == 0 {
			t.Errorf("%s reached no rule", name)
		}
	}

	r.shell("nft list table inet meshd >saved; unshare --net nft -f saved") // a firewall may save them

	return walked
}

func TestRulesPerPacketAreConstant(t *testing.T) {
	t.Parallel()

	few, many := rulesWalked(t, 2), rulesWalked(t, 10)
	t.Log(many)

	if diff := cmp.Diff(few, many); diff != "" {
		t.Errorf("rules walked (-2 services +10 services):\n%s", diff)
	}
}

func TestRootIsUntrustedInACallersCgroup(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)
	r.rules.Callers = nil

	var folders []string

	for i := range uint16(5) {
		folder, err := os.MkdirTemp(cgroupFolder(""), "meshd-test") //nolint:usetesting // a cgroup
		r.must(err)
		t.Cleanup(func() { _ = os.Remove(folder) })

		cgroup := "/" + filepath.Base(folder)
		match := Match{Unit: i%2 == 0, Cgroup: cgroup, CgroupID: cgroupID(cgroup)}
		r.rules.Callers = append(r.rules.Callers, Caller{Match: match, Port: 15100 + i})
		folders = append(folders, folder)
	}

	// The first cgroup is no caller's, and the second belongs to the port's service.
	r.rules.Callers = r.rules.Callers[1:]
	r.rules.Callers[0].Service = r.rules.Protected[0].Service
	r.network.hooks.keyPath = filepath.Join(r.dir, "key")
	r.reconcile(0)

	// The last unit restarts in a new cgroup. A stand-in for its hook announces that.
	key, err := os.ReadFile(r.network.hooks.keyPath)
	r.must(err)

	token := newUnitToken(key, r.rules.Callers[3].Cgroup)
	r.shell(`nft "table inet t { chain c { type filter hook output priority -500; udp dport 9 $1; }; }"
		rmdir $0; mkdir $0; echo $$ >$0/cgroup.procs; echo >/dev/udp/127.0.0.1/9`,
		folders[4], fmt.Sprintf("meta mark set %#x meta priority set %#x", token.mark, token.priority))

	const connect = `for folder; do
		echo $$ >$folder/cgroup.procs
		(: >/dev/tcp/127.0.0.1/5432) 2>/dev/null && printf "open " || printf "refused "
	done`

	for _, reload := range []string{"true", "nft flush ruleset"} {
		r.shell(reload)

		got := r.shell(connect, append([]string{"connect"}, folders...)...)
		if want := "open open refused refused refused"; got != want {
			t.Errorf("after %q: got %q, want %q", reload, got, want)
		}
	}
}

func TestPublishedPortsAreFoundByTheirOriginalNumber(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)
	r.addServices(2)
	r.reconcile(0)

	// The table is a stand-in for a container engine. Port 5001 is blocked too, but isn't the one that was dialed.
	r.shell(`ip link add out type veth peer name sink; ip link set out up; ip link set sink up
		ip address add 192.0.2.1/24 dev out
		nft 'table ip engine { chain c { type nat hook output priority -100;
			tcp dport 5432 dnat to 192.0.2.2:80; tcp dport 5000 dnat to 192.0.2.2:5001; }; }'`)

	for _, port := range []string{"5432", "5000"} {
		if _, err := r.dial("192.0.2.1:" + port); !errors.Is(err, unix.ECONNREFUSED) {
			t.Errorf("port %s: got %v, want a refusal", port, err)
		}
	}

	counted, err := counters(t.Context(), tableName)
	r.must(err)

	if counted["bypass_tcp_5432"] == 0 || counted["bypass_tcp_5000"] == 0 || counted["bypass_tcp_5001"] != 0 {
		t.Errorf("want bypasses of only the dialed ports, got %v", counted)
	}
}
