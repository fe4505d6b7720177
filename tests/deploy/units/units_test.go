//go:build integration

// Package units_test checks workload.exact_unit under a real systemd, with the shipped units.
package units_test

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/workloadapi"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const (
	asWeb       = "setpriv --reuid www-data "
	fetchSVID   = "env SPIFFE_ENDPOINT_SOCKET=unix:///run/meshd-workload/api.sock /mnt/svid"
	inWorker    = "echo $$ >/sys/fs/cgroup/system.slice/worker.service/cgroup.procs && " + asWeb
	listStandby = "nft list ruleset | sed -n '/meshd_standby/,/^}/p'"
	signalAgent = "systemctl kill --kill-who=main meshd-agent --signal="
	agentLog    = "journalctl --no-pager --unit meshd-agent"
	markSysctl  = "/proc/sys/net/ipv4/tcp_fwmark_accept"

	networkdConfig = "/run/systemd/networkd.conf.d/10-meshd.conf"
)

func TestMain(m *testing.M) {
	if path.Base(os.Args[0]) == "svid" { // the machine runs a copy of this program as its Workload API client
		svid := check.Must(workloadapi.FetchX509SVID(context.Background()))
		_, _ = fmt.Fprintln(os.Stdout, svid.ID)

		return
	}

	if err := machines.Isolate(); err != nil {
		fmt.Fprintln(os.Stderr, "tests/deploy/units:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the test's main function
	}

	os.Exit(m.Run()) //nolint:forbidigo // likewise
}

type machine struct{ *machines.Debian }

// startMachine returns a machine on which capture is on, and api responds with its caller's name.
func startMachine(t *testing.T) machine {
	t.Helper()

	// Only this kind of machine can change its network's sysctls. Recent versions of systemd pass that restriction on to units.
	m := machine{machines.BootPersistent(machines.NewNetwork(t, "").Host(t, "vm"))}
	check.NoError(t, programs.Install(m.Path("share"), programs.Meshd, programs.Meshctl, programs.MeshProxy))
	m.Share(t, "testdata/install.sh", "../../../cmd/meshd/systemd/.", "../../../cmd/mesh-proxy/systemd/.",
		"../../../cmd/packaging/examples/capture.conf")

	self := check.Must(os.ReadFile(check.Must(os.Executable())))
	check.NoError(t, check.WriteProgram(m.Path("share", "svid"), self))

	api := &http.Server{ReadHeaderTimeout: check.Timeout, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = fmt.Fprintln(w, "caller", path.Base(r.Header.Get("Mesh-Source")))
	})}
	listener := m.Listen("127.0.0.1:8080")
	go func() { _ = api.Serve(listener) }()
	t.Cleanup(func() { _ = api.Close() })

	m.Must("chmod 755 /mnt/svid && sh /mnt/install.sh")

	// The jobs get one attempt each. Turning capture on then waits for the proxy to have their certificates too.
	m.await(agentLog, "/svc/backup")
	m.await(agentLog, "/svc/jobs")
	m.await("meshctl capture on --confirm 0s", "capture is on")
	m.await("dig +short -p 7453 @127.0.0.1 api.virtual.mesh >/etc/api-address && "+asWeb+"identity", "web")

	return m
}

// await repeats a script until its output contains want.
func (m machine) await(script, want string) {
	m.T.Helper()

	check.Within(m.T, check.Timeout, script+" prints "+want, func() string {
		out, _ := m.Try(script)
		if strings.Contains(out, want) {
			return ""
		}

		return "it printed: " + out
	})
}

func (m machine) expect(script, want string) {
	m.T.Helper()

	got := m.Must(script)
	if got != want {
		m.T.Errorf("%s printed %q, want %q", script, got, want)
	}
}

// expectStarts runs both jobs repeatedly, and requires the right identity for every connection. before precedes each start.
func (m machine) expectStarts(situation, before string) {
	m.T.Helper()

	starts := check.Size(10, 100)
	m.Must(": >/var/log/calls")
	for range starts {
		m.Must(before + "\nsystemctl start backup jobs@1")
	}

	got := map[string]int{}
	for identity := range strings.FieldsSeq(m.Must("cat /var/log/calls")) {
		got[identity]++
	}

	m.T.Logf("%s: %d starts: %v", situation, starts, got)

	want := map[string]int{"backup": 2 * starts, "jobs": starts} // backup also calls from its own ExecStartPre
	if !maps.Equal(got, want) {
		m.T.Errorf("%s: got %v, want %v", situation, got, want)
	}
}

func TestExactUnits(t *testing.T) {
	m := startMachine(t)

	// worker has been running since before the mesh.
	m.await(inWorker+"identity", "worker")
	m.expect(inWorker+"identity 127.0.0.1 9191", "worker")
	m.expect(asWeb+"identity 127.0.0.1 9191 2>/dev/null", "denied")
	m.expect("identity 2>/dev/null", "refused")
	m.await(inWorker+fetchSVID, "/worker")
	m.await(asWeb+fetchSVID, "/web")

	m.await(listStandby, "chain announce")
	m.expectStarts("while the agent reloads its rules", "nft flush ruleset")

	m.await("nft list table inet meshd", "chain announce")
	m.Must("nft list ruleset >/root/saved.nft && systemctl stop meshd-agent")
	m.expectStarts("with the agent stopped", "true")

	m.Must("nft flush ruleset && nft -f /root/saved.nft")
	m.Must("nft flush ruleset && systemctl restart meshd-capture")
	m.expectStarts("with the rules that are restored at boot", "true")

	m.expect(asWeb+"--clear-groups --regid www-data cat "+networkdConfig, "[Network]\nManageForeignRoutingPolicyRules=no")
	m.Must("systemctl stop meshd-capture && test ! -e " + networkdConfig)

	// The lock keeps the agent from freezing in the middle of a reload, which would slow down every hook.
	m.Must("systemctl start meshd-agent")
	m.await(listStandby, "chain announce")
	m.Must("flock /var/lib/meshd/agent/capture-units.key " + signalAgent + "STOP")
	m.expectStarts("with only the standby table", "nft flush ruleset")

	checkMissedHook(m)
	checkSysctlIsWritable(m)

	m.Must("meshctl capture off && systemctl start backup")
	m.expect("cat "+markSysctl, "0")
	m.Must("ln -sf /bin/false /usr/local/bin/meshctl")
	m.expect(": >/var/log/calls && systemctl start backup && wc -l </var/log/calls", "2")
	m.Must("rm /usr/local/bin/meshctl")
	m.expect(": >/var/log/calls && systemctl start backup && wc -l </var/log/calls", "2")
}

// checkMissedHook requires that jobs waits for the frozen agent instead of calling as web, whose user it shares.
func checkMissedHook(m machine) {
	m.T.Helper()

	m.Must("rm -r /etc/systemd/system/jobs@1.service.d && systemctl daemon-reload")
	m.Must(": >/var/log/calls && systemctl start --no-block jobs@1")
	m.await("ss -tn", "SYN-SENT")
	m.expect(asWeb+"identity", "web")

	m.Must(signalAgent + "CONT")
	m.await("cat /var/log/calls", "jobs")
	m.await("meshctl capture status", "unit jobs@1.service lacks meshd's drop-in")
}

// checkSysctlIsWritable checks that the hardened agent can turn on the sysctl for preserve_dialed_address.
func checkSysctlIsWritable(m machine) {
	m.Must(`printf 'service "backup" {\n id = "site"\n port = 8081\n adoptable = true\n}\n' >/etc/meshd/services.d/site.hcl`)
	m.Must("echo '{kind: adoption, name: backup, stage: seen, preserve_dialed_address: true}' | meshctl apply -f -")
	m.await("cat "+markSysctl, "1")
}
