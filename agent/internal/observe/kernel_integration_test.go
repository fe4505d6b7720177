//go:build integration && linux

package observe_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/observe"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

func TestMain(m *testing.M) {
	if err := machines.Isolate(); err != nil {
		panic(err)
	}

	m.Run()
}

// rig is an observed host at 10.9.0.1, with a neighbor at 10.9.0.2 in the network namespace "far".
type rig struct {
	t        *testing.T
	dir      statedir.Dir
	observer *observe.Observer
	stop     func()
}

func newRig(t *testing.T) *rig {
	t.Helper()

	r := &rig{t: t, dir: check.Must(statedir.Open(filepath.Join(t.TempDir(), "state")))}
	r.addNeighbor("far", 0)
	r.serve("", ":5000")
	r.serve("far", ":6000")
	t.Cleanup(func() { r.shell("nft flush ruleset") })

	return r
}

func (r *rig) addNeighbor(name string, subnet int) {
	r.shell(fmt.Sprintf(`ip netns add %[1]s; ip link add to-%[1]s type veth peer name eth0 netns %[1]s
ip addr add 10.9.%[2]d.1/24 dev to-%[1]s; ip addr add fd09:%[2]d::1/64 dev to-%[1]s nodad; ip link set to-%[1]s up
printf '%%s\n' 'addr add 10.9.%[2]d.2/24 dev eth0' 'addr add fd09:%[2]d::2/64 dev eth0 nodad' 'link set eth0 up' \
  'route add default via 10.9.%[2]d.1' | ip -n %[1]s -batch -`, name, subnet))
	r.t.Cleanup(func() { r.shell("ip link del to-" + name + "; ip netns del " + name) })
}

func (r *rig) shell(script string) string {
	r.t.Helper()

	output, err := exec.Command("bash", "-ec", "PATH=$PATH:/usr/sbin; "+script).CombinedOutput()
	if err != nil {
		r.t.Fatalf("%s: %v\n%s", script, err, output)
	}

	return string(output)
}

func network(name string) netns.Namespace {
	if name == "" {
		return netns.Namespace{}
	}

	return check.Must(netns.At("/run/netns/" + name))
}

func (r *rig) serve(where, address string) { r.serveGreeting(where, address, "") }

func (r *rig) serveGreeting(where, address, greeting string) {
	listener := check.Must(netns.In(network(where), func() (net.Listener, error) { return net.Listen("tcp", address) }))
	r.t.Cleanup(func() { _ = listener.Close() })

	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}

			go func() {
				_, _ = io.WriteString(conn, greeting)
				_, _ = io.Copy(io.Discard, conn)
				_ = conn.Close()
			}()
		}
	}()
}

func (r *rig) dial(where, address string) net.Conn {
	conn := check.Must(netns.In(network(where), func() (net.Conn, error) { return net.DialTimeout("tcp", address, check.Timeout) }))
	r.t.Cleanup(func() { _ = conn.Close() })

	return conn
}

func (r *rig) start(discover bool, inputs observe.Inputs) {
	r.t.Helper()

	started := make(chan struct{})
	announce := sync.OnceFunc(func() { close(started) })

	r.observer = observe.New(observe.Config{
		Log:      slog.New(slog.NewTextHandler(r.t.Output(), nil)),
		Dir:      r.dir,
		Discover: discover,
		Table:    new(capture.Manager).AuxiliaryTable(observe.TableName),
		Inputs: func() observe.Inputs {
			announce()
			return inputs
		},
	})

	ctx, cancel := context.WithCancel(r.t.Context())

	var running sync.WaitGroup
	running.Go(func() { _ = r.observer.Run(ctx) })

	r.stop = func() {
		cancel()
		running.Wait()
	}
	r.t.Cleanup(r.stop)

	<-started
	r.observer.Reconcile(ctx)
}

// expect waits until the report has exactly the given calls. Only units whose names start with "job" are shown.
func (r *rig) expect(want ...string) {
	r.t.Helper()

	ctx, cancel := context.WithTimeout(r.t.Context(), check.Timeout)
	defer cancel()

	for {
		report := r.observer.Report(ctx)

		var got []string
		for _, in := range report.Inbound {
			got = append(got, fmt.Sprintf("%s > %s: %d, %d open, %d refused", in.Source, in.Destination, in.Connections, in.Open, in.Refused))
		}

		for _, out := range report.Outbound {
			caller := out.Container + out.User
			if strings.HasPrefix(out.Unit, "job") {
				caller += " in " + out.Unit
			}

			got = append(got, fmt.Sprintf("%s > %s: %d, %d open, captured %t", caller, out.Destination, out.Connections, out.Open, out.Captured))
		}

		diff := cmp.Diff(want, got)
		if diff == "" {
			return
		}

		if ctx.Err() != nil || report.Error != "" {
			r.t.Fatalf("error %q, calls (-want +got):\n%s", report.Error, diff)
		}
	}
}

func TestAttributesShortJobs(t *testing.T) {
	r := newRig(t)

	slice := fmt.Sprintf("%s/observe%d.slice", capture.CgroupRoot(), os.Getpid())
	r.shell("mkdir " + slice)
	t.Cleanup(func() { r.shell("rmdir " + slice) })

	r.start(true, observe.Inputs{ProxyUser: 4002})

	// A later chain must not see the mark that carried the cgroup.
	r.shell(`nft 'table inet guard { chain c { type filter hook output priority 0; meta mark != 0 reject; }; }'`)
	r.shell(`unit=` + slice + `/job.service
for user in 4001 4001 4001 4002; do
  mkdir $unit
  (echo 0 >$unit/cgroup.procs; exec setpriv --reuid $user bash -c ': >/dev/tcp/10.9.0.2/6000')
  rmdir $unit
done`)

	r.expect("4001 in job.service > 10.9.0.2:6000: 3, 0 open, captured false")
}

func TestSurvivesFirewallReloadsAndRestarts(t *testing.T) {
	r := newRig(t)
	r.dial("far", "10.9.0.1:5000")
	r.start(true, observe.Inputs{})

	r.shell("cd " + t.TempDir() + "; nft list ruleset >saved; nft -f saved; nft flush ruleset; unshare -n nft -f saved")
	_ = r.dial("far", "[fd09::1]:5000").Close()
	r.shell("! ip netns exec far bash -c ': >/dev/tcp/10.9.0.1/5001'") // a port scan

	calls := []string{"10.9.0.2 > 10.9.0.1:5000: 1, 1 open, 0 refused", "fd09::2 > [fd09::1]:5000: 1, 0 open, 0 refused"}
	r.expect(calls...)

	r.stop()
	r.start(true, observe.Inputs{})
	r.expect(calls...)

	r.stop()
	r.start(false, observe.Inputs{})
	r.expect()

	left := r.shell("nft list ruleset; ls " + r.dir.Path(""))
	if left != "" {
		t.Errorf("turning observation off left behind:\n%s", left)
	}
}

func TestSeparatesCapturedConnections(t *testing.T) {
	r := newRig(t)
	r.serve("", "127.0.0.1:15100")
	r.start(true, observe.Inputs{Capture: []*capture.Rules{{}}})

	r.dial("", "10.9.0.2:6000")
	r.shell(`nft 'table inet t { chain c { type nat hook output priority -110; tcp dport 6000 tcp flags syn redirect to :15100; }; }'`)
	r.dial("", "10.9.0.2:6000")
	_ = r.dial("", "10.9.0.2:6000").Close()
	r.dial("", "127.0.0.1:5000") // like a health check

	r.expect("root > 10.9.0.2:6000: 1, 1 open, captured false", "root > 10.9.0.2:6000: 2, 1 open, captured true")
}

func TestObservesContainers(t *testing.T) {
	r := newRig(t)
	r.addNeighbor("box", 1)
	r.serve("box", ":80")
	r.shell(`echo 1 >/proc/sys/net/ipv4/ip_forward
nft 'table ip t { chain c { type nat hook prerouting priority -100; tcp dport 8080 dnat to 10.9.1.2:80; };
  chain m { type nat hook postrouting priority 100; ip saddr 10.9.1.2 masquerade; }; }'`)

	process := exec.CommandContext(t.Context(), "sleep", "600")
	check.Must(netns.In(network("box"), func() (bool, error) { return true, process.Start() }))
	t.Cleanup(func() { _ = process.Wait() })

	r.start(true, observe.Inputs{Groups: []source.Group{{
		Container: "cache",
		Address:   "10.9.1.2",
		Network:   check.Must(netns.At(fmt.Sprintf("/proc/%d/ns/net", process.Process.Pid))),
		Published: map[string]string{"80/tcp": "0.0.0.0:8080"},
	}}})

	r.try("far", "", "10.9.0.1:8080", sendRequest)
	r.try("box", "", "10.9.0.2:6000", sendRequest)
	r.expectOutcomes(map[string]observation.Outcome{"10.9.0.2": observation.Connected, "10.9.0.2:6000": observation.Connected}, func() {})

	r.dial("far", "10.9.0.1:8080")
	r.dial("box", "10.9.0.2:6000")

	r.expect("10.9.0.2 > 10.9.0.1:8080: 2, 1 open, 0 refused", "cache > 10.9.0.2:6000: 2, 1 open, captured false")

	published := r.observer.Report(t.Context()).Listeners[0]
	if published.Container != "cache" || published.ContainerPort != 80 || published.Address != netip.MustParseAddrPort("0.0.0.0:8080") {
		t.Errorf("the first listener is %+v, want the published port", published)
	}
}

func TestObservesOnlyProtectedPortsByDefault(t *testing.T) {
	r := newRig(t)
	r.serve("", ":5001")
	r.start(false, observe.Inputs{
		Services: []source.Service{{Definition: catalog.Definition{Name: "db", Port: 5000}}},
		Capture:  []*capture.Rules{{Protected: []capture.Protected{{Transport: "tcp", Port: 5000}}}},
	})

	_ = r.dial("far", "10.9.0.1:5000").Close()
	r.dial("far", "10.9.0.1:5001")
	r.dial("", "10.9.0.2:6000")

	r.expect("10.9.0.2 > 10.9.0.1:5000: 1, 0 open, 1 refused")

	problems := r.observer.Problems()
	if len(problems) != 1 || !strings.Contains(problems[0].Text, "10.9.0.2") {
		t.Errorf("got %+v, want one warning that names the caller", problems)
	}
}
