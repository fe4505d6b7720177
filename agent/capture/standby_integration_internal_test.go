//go:build integration && linux

package capture

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/retry"
)

const (
	capturedAddress  = "240.0.0.9:80"
	protectedAddress = "127.0.0.1:5432"
	standbyName      = tableName + standbySuffix
)

// reloadRig is a network namespace with a captured caller and a protected port. Nothing repairs its rules until a test calls reconcile.
type reloadRig struct {
	t       *testing.T
	dir     string
	rules   *Rules
	network *network
}

func newReloadRig(t *testing.T) *reloadRig {
	t.Helper()

	r := &reloadRig{t: t, dir: t.TempDir(), network: &network{standby: &standby{source: tableName, host: true}}}
	t.Cleanup(func() { _ = r.network.standby.release() })

	runtime.LockOSThread() // the thread exits with the test
	r.must(unix.Unshare(unix.CLONE_NEWNET))
	r.must(netlink.LinkSetUp(&netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: loopbackLink}}))

	r.rules = &Rules{
		Ranges:    []netip.Prefix{parsePrefix("240.0.0.0/4"), parsePrefix("fd00:1::/96")},
		Callers:   []Caller{{Port: 15100, EgressPorts: []uint16{443, 8443}}},
		Held:      []netip.AddrPort{netip.MustParseAddrPort("192.0.2.7:80"), netip.MustParseAddrPort("[2001:db8::7]:80")},
		Protected: []Protected{{Transport: "tcp", Port: 5432, Permissive: time.Unix(1e9, 0)}},
		Dialed: DialedRules{Swaps: []Swap{
			{Local: netip.MustParseAddrPort("127.0.0.1:6379"), Address: netip.MustParseAddr("192.0.2.9"), Selector: 61000},
			{Local: netip.MustParseAddrPort("127.0.0.1:6379"), Address: netip.MustParseAddr("2001:db8::9"), Selector: 61001},
		}},
		Preserved:         []netip.AddrPort{netip.MustParseAddrPort("127.0.0.1:6379"), netip.MustParseAddrPort("[::1]:6379")},
		Trusted:           []uint32{0, 99},
		ExcludedAddresses: []netip.Prefix{parsePrefix("10.0.0.0/8"), parsePrefix("11.0.0.0/8")},
	}
	r.rules.Protected[0].Service.Name = "db"

	r.serveEcho("127.0.0.1:15100")
	r.serveEcho(protectedAddress)

	return r
}

func (r *reloadRig) must(err error) {
	r.t.Helper()

	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *reloadRig) serveEcho(address string) {
	listener, err := new(net.ListenConfig).Listen(r.t.Context(), "tcp", address)
	r.must(err)
	r.t.Cleanup(func() { _ = listener.Close() })

	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}

			go func() {
				_, _ = io.Copy(conn, conn)
				_ = conn.Close()
			}()
		}
	}()
}

func (r *reloadRig) reconcile(trial time.Duration) {
	r.t.Helper()

	_, err := r.network.keepWithStandby(r.t.Context(), r.rules, trial)
	r.must(err)
}

func (r *reloadRig) shell(script string, args ...string) string {
	r.t.Helper()

	cmd := exec.CommandContext(r.t.Context(), "bash", append([]string{"-ec", "PATH=$PATH:/usr/sbin; " + script}, args...)...)
	cmd.Dir = r.dir

	output, err := cmd.CombinedOutput()
	if err != nil {
		r.t.Fatalf("%s: %v\n%s", script, err, output)
	}

	return strings.TrimSpace(string(output))
}

// wrapNft puts a script in front of nft. The script finds the real program in $nft, and its input in $input.
func (r *reloadRig) wrapNft(script string) {
	text := fmt.Sprintf("#!/bin/sh\nnft=%s input=/proc/self/fd/0\n%s\n", r.shell("command -v nft"), script)
	r.shell(`printf %s "$0" >nft; chmod +x nft`, text)
	r.t.Setenv("PATH", r.dir+":"+os.Getenv("PATH"))
}

// dial connects as an untrusted user.
func (r *reloadRig) dial(address string) (net.Conn, error) {
	r.must(unix.Setfsuid(1000))
	conn, err := (&net.Dialer{Timeout: 30 * time.Second}).DialContext(r.t.Context(), "tcp", address)
	r.must(unix.Setfsuid(0))

	if err == nil {
		r.t.Cleanup(func() { _ = conn.Close() })
	}

	return conn, err
}

func (r *reloadRig) openSession() net.Conn {
	r.t.Helper()

	conn, err := r.dial(capturedAddress)
	r.must(err)
	r.exchange(conn)

	return conn
}

func (r *reloadRig) exchange(conn net.Conn) {
	r.t.Helper()
	r.must(conn.SetDeadline(time.Now().Add(30 * time.Second)))

	_, err := conn.Write([]byte{1})
	r.must(err)

	_, err = conn.Read(make([]byte, 1))
	r.must(err)
}

func (r *reloadRig) protected() bool {
	_, err := r.dial(protectedAddress)
	return errors.Is(err, unix.ECONNREFUSED)
}

func (r *reloadRig) wantProtected(want bool, when string) {
	r.t.Helper()

	if r.protected() != want {
		r.t.Fatalf("%s: protected = %t, want %t (standby error: %v)", when, !want, want, r.network.standby.err)
	}
}

func (r *reloadRig) wantGap(want string) {
	r.t.Helper()

	got := strings.Join(r.network.reloadGaps("this host"), "\n")
	if !strings.Contains(got, want) || want == "" && got != "" {
		r.t.Fatalf("gaps = %q, want %q", got, want)
	}
}

func (r *reloadRig) unprotect() {
	changed := *r.rules
	changed.Protected = nil
	r.rules = &changed
}

func TestFirewallReloads(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)
	for port := range uint16(3 * elementsPerMessage) {
		r.rules.Instances = append(r.rules.Instances, netip.AddrPortFrom(netip.MustParseAddr("192.0.2.1"), port+1))
	}

	r.reconcile(0)
	r.wantGap("")
	session := r.openSession()

	// The datagrams put elements in the maps.
	r.shell("echo >/dev/udp/240.0.0.9/53; echo >/dev/udp/fd00:1::9/53; nft list ruleset >saved")
	r.shell(`body() { sed -n "/^table inet $1 /,/^}/p" saved | grep -vE '^table|flags owner|priority|expires|^$'; }
		diff <(body meshd) <(body meshd_standby)`)

	for _, reload := range []string{
		"nft -f saved",
		"nft flush ruleset",
		"(echo flush ruleset; cat saved) >file; nft -f file",
		"nft flush ruleset; nft -f saved",
		"nft flush table inet meshd",
		"unshare --net nft -f saved", // as at boot
	} {
		r.shell(reload)
		r.wantProtected(true, reload)
		r.exchange(session)
		r.openSession()
		r.reconcile(0)
	}

	r.unprotect()
	r.reconcile(0)
	r.wantProtected(false, "after the rules changed")

	r.shell("grep -v 'flags owner' saved >edited; nft -f edited")
	r.must(r.network.standby.release())
	r.must(clean(r.rules.Network))

	left := r.shell("nft list tables")
	if left != "" {
		t.Errorf("tables after cleanup: %s", left)
	}
}

func TestStandbyHandover(t *testing.T) {
	t.Parallel()

	var stored []*os.File

	r := newReloadRig(t)
	r.network.standby.Keep = func(socket syscall.Conn) error {
		file, ok := socket.(*os.File)
		if !ok {
			t.Fatalf("the socket is a %T, want a file", socket)
		}

		return withDescriptor(file, func(fd int) error {
			duplicate, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
			stored = append(stored, os.NewFile(uintptr(duplicate), "kept"))

			return err
		})
	}
	r.reconcile(0)
	session := r.openSession()

	r.must(r.network.standby.socket.Close())
	r.shell("nft flush ruleset")
	r.wantProtected(true, "between two agents")
	r.exchange(session)

	r.network = &network{rules: r.rules, standby: &standby{source: tableName, host: true}}

	others := r.network.standby.Adopt(append([]*os.File{os.Stdin}, stored...))
	if len(others) != 1 || others[0] != os.Stdin {
		t.Fatalf("Adopt returned %v, want only the file that isn't a netfilter socket", others)
	}

	r.reconcile(0)
	r.wantGap("")

	r.must(r.network.standby.socket.Close())
	r.must(awaitStandbyRelease(t.Context()))
	r.wantProtected(true, "without any process")
	r.exchange(session)
}

func TestStandbyExpiresWithTrial(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)
	r.reconcile(time.Hour)
	r.shell("nft list ruleset >saved; nft -f saved; nft flush ruleset")
	r.wantProtected(true, "during the trial")

	r.network.current = false
	r.reconcile(time.Second)
	r.wantGap("")

	deadline := time.Now().Add(time.Minute)
	for r.protected() && time.Now().Before(deadline) {
		retry.Sleep(t.Context(), hostInterval)
	}

	r.wantProtected(false, "after the trial")
}

func TestStandbyIgnoresDamagedOriginal(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)
	r.reconcile(0)
	r.shell("nft flush table inet meshd")

	err := copyToStandby(r.network.standby.socket, tableName, r.network.generation)
	if !errors.Is(err, errRulesetChanged) {
		t.Errorf("got %v, want %v", err, errRulesetChanged)
	}

	r.wantProtected(true, "after a change during the copy")
}

func TestStandbyFollowsRulesDuringConstantChanges(t *testing.T) {
	r := newReloadRig(t)
	r.reconcile(0)
	r.wrapNft(`$nft "add table other; delete table other"; exec $nft "$@"`)

	r.unprotect()
	r.network.standby.outdatedSince = time.Now().Add(-standbyPatience)
	r.reconcile(0)
	r.wantProtected(false, "after the rules changed")
}

func TestStandbyFallsBackToNAT(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)
	r.reconcile(0)
	session := r.openSession()

	// The copy omits the object type of a map, so the kernel rejects it.
	r.shell("nft 'add map inet meshd tallies { type inet_service : counter; }'")

	current, err := generation()
	r.must(err)
	r.network.standby.invalidate()
	r.network.standby.sync(t.Context(), current)
	r.wantGap("lets new calls bypass the mesh")

	r.shell("nft flush ruleset; nft list ruleset >saved; nft -f saved")
	r.exchange(session)

	r.network.standby.nextAttempt = time.Time{}
	r.reconcile(0)
	r.wantGap("")
}

func TestWithoutStandby(t *testing.T) {
	for name, c := range map[string]struct{ nft, gap string }{
		"no owner flag": {`grep -q owner $input && exit 1; exec $nft "$@"`, `does not support the table flag "owner"`},
		"quoted names":  {`$nft "$@" | sed 's/meshd_standby /"&"/'`, "could not load a saved ruleset"},
	} {
		t.Run(name, func(t *testing.T) {
			r := newReloadRig(t)
			r.wrapNft(c.nft)

			for range 2 {
				r.reconcile(0)
				r.wantGap(c.gap)
				r.wantProtected(true, "with only the original")

				if hasTable(standbyName) {
					t.Error("the standby table would break saved rulesets")
				}

				_, err := nft(t.Context(), "flush ruleset\n")
				r.must(err)
			}
		})
	}
}

func TestOlderNftAlongsideTheAgents(t *testing.T) {
	r := newReloadRig(t)
	r.shell(`printf '#!/bin/sh\n! grep -q owner\n' >nft; chmod +x nft`)
	t.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:"+r.dir)

	r.reconcile(0)
	r.wantGap(r.dir + "/nft does not support")
	r.wantProtected(true, "with only the original")

	if hasTable(standbyName) {
		t.Error("the standby table would break the rulesets that the older nft saves")
	}
}

func TestProbesSelectOnlyTheNeededFallback(t *testing.T) {
	r := newReloadRig(t)
	if lacksFeature(t.Context(), cgroupProbe) || lacksFeature(t.Context(), hashProbe) || lacksFeature(t.Context(), portRewriteProbe) {
		t.Fatal("a probe fails on a kernel that has the feature")
	}

	r.wrapNft(`grep -q "udp sport set" $input && exit 1; exec $nft "$@"`)
	r.reconcile(0)
	r.wantGap("")

	if !r.network.oneWay {
		t.Error("want the rules without UDP replies")
	}
}

func TestKernelRejectsStandby(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)

	otherOwner, err := openNetfilterSocket()
	r.must(err)
	r.must(holdNAT(otherOwner, standbyName))

	r.reconcile(0)
	r.wantGap("can reset captured connections")
	r.wantProtected(true, "with only the original")
	r.must(otherOwner.Close())
}

func TestCgroupsInSavedRuleset(t *testing.T) {
	r := newReloadRig(t)

	folder, err := os.MkdirTemp(cgroupFolder(""), "meshd-test") //nolint:usetesting // a cgroup
	r.must(err)
	t.Cleanup(func() { _ = os.Remove(folder) })

	cgroup := "/" + filepath.Base(folder)
	r.rules.Callers[0].Match = Match{Cgroup: cgroup, CgroupID: cgroupID(cgroup)}

	wantOnlyCgroupCaptured := func() {
		t.Helper()
		r.shell(`echo $$ >"$0/cgroup.procs"; exec 3<>/dev/tcp/240.0.0.9/80`, folder)

		if _, err := r.dial(capturedAddress); !errors.Is(err, unix.ECONNREFUSED) {
			t.Errorf("a call from another cgroup: got %v, want it refused", err)
		}
	}

	r.reconcile(0)
	r.wantGap("")
	r.shell("nft list ruleset >saved; nft flush ruleset")
	wantOnlyCgroupCaptured()

	r.wrapNft(`grep -q jhash $input && exit 1; exec $nft "$@"`)
	r.network.current = false
	r.reconcile(0)
	r.wantGap("nft_hash")
	wantOnlyCgroupCaptured()

	r.must(os.Remove(folder))
	r.shell("rm nft; unshare --net nft -f saved")
}

func TestFlushInsideAllocation(t *testing.T) {
	t.Parallel()

	r := newReloadRig(t)
	r.unprotect()
	before := r.shell(`nft 'table inet meshd_guard {
		chain inbound { type filter hook input priority -20; tcp dport 5432 reject with tcp reset; }
		chain dns { type nat hook output priority -120; meta l4proto { tcp, udp } th dport 53 redirect to :8600; }
	}'; nft list table inet meshd_guard`)

	a := &allocation{want: r.rules, kernel: *r.network, guardStandby: &standby{source: guardName}}
	a.guardStandby.invalidate()
	a.keep(t.Context())
	session := r.openSession()

	r.shell("nft flush ruleset")
	r.wantProtected(true, "after a flush")
	r.exchange(session)

	a.keep(t.Context())
	r.must(a.kernel.err)
	a.release()

	after := r.shell("nft list table inet meshd_guard")
	if after != before || hasTable(guardName+standbySuffix) || hasTable(standbyName) {
		t.Errorf("want the original guard table and no standby tables, got:\n%s", r.shell("nft list ruleset"))
	}
}
