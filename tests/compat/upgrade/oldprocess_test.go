//go:build integration

package upgrade_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// killTimeout is comfortably longer than the agent tolerates an unresponsive process.
const killTimeout = 90 * time.Second

// sessionHost is a host on which app calls db over TCP.
type sessionHost struct {
	*meshtest.Host

	t        *testing.T
	mesh     *meshtest.Mesh
	upstream string
}

// forEachProxy runs a test with the checkout's proxy, and with the latest release's.
func forEachProxy(t *testing.T, test func(*sessionHost)) {
	t.Helper()

	for name, release := range map[string]programs.Release{"checkout": meshtest.Checkout(), "release": programs.Latest()} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(newSessionHost(t, meshtest.HostConfig{Proxy: release}))
		})
	}
}

func newSessionHost(t *testing.T, config meshtest.HostConfig) *sessionHost {
	t.Helper()

	return joinSessionHost(t, meshtest.Start(t, meshtest.Config{}), "vm-a", config)
}

func joinSessionHost(t *testing.T, mesh *meshtest.Mesh, name string, config meshtest.HostConfig) *sessionHost {
	t.Helper()

	h := &sessionHost{Host: mesh.Join(name, config), t: t, mesh: mesh}

	db := h.Machine.Listen("127.0.0.1:0")
	go serveConnections(db, func(conn net.Conn) { _, _ = io.Copy(conn, conn) })

	h.DefineService("db", fmt.Sprintf("port = %d\nprotocol = \"tcp\"", netip.MustParseAddrPort(db.Addr().String()).Port()))
	h.upstream = strings.TrimPrefix(h.DefineCaller("app", "db"), "http://")
	mesh.MeshctlWait("intention", "allow", "app", "db")

	return h
}

func serveConnections(listener net.Listener, handle func(net.Conn)) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}

		go func() {
			handle(conn)
			_ = conn.Close()
		}()
	}
}

func echo(session net.Conn) error {
	_ = session.SetDeadline(time.Now().Add(check.Timeout))
	_, _ = session.Write([]byte("!")) // if this fails, so does Read
	_, err := session.Read(make([]byte, 1))

	return err
}

func (h *sessionHost) openSession() (session net.Conn) {
	h.t.Helper()

	check.Retry(h.t, "db is reachable", func() (err error) {
		if session, err = net.Dial("tcp", h.upstream); err != nil {
			return err
		}

		opened := session
		h.t.Cleanup(func() { _ = opened.Close() })

		return echo(session)
	})

	return session
}

// strandSession opens a session and does a hot restart. It returns the session and the PID of the old process that carries it.
func (h *sessionHost) strandSession() (session net.Conn, pid int) {
	h.t.Helper()

	session = h.openSession()

	var status struct{ Proxies []feed.ProxyStatus }

	check.Eventually(h.t, "the active process is attached", func() bool {
		body := h.Run("curl", "--silent", "--unix-socket", h.Machine.Path("agent.sock"), "http://agent/v1/agent/status")
		check.NoError(h.t, json.Unmarshal([]byte(body), &status))

		for _, process := range status.Proxies {
			if process.State == feed.Active {
				pid = process.PID
			}
		}

		return pid != 0
	})

	h.Meshctl("proxy", "restart")
	check.NoError(h.t, echo(session))

	return session, pid
}

// strandSessionInSuccessor is like strandSession, but avoids the first process, which supervises the others.
func (h *sessionHost) strandSessionInSuccessor() (session net.Conn, pid int) {
	h.t.Helper()
	h.Meshctl("proxy", "restart")

	return h.strandSession()
}

// deny denies app's calls, and reports whether --wait succeeded.
func (h *sessionHost) deny(timeout time.Duration) bool {
	return h.mesh.Servers[0].Meshctl("intention", "deny", "app", "db", "--replace", "--wait", "--timeout", timeout.String()).Code == 0
}

func (h *sessionHost) requireEnforced(session net.Conn, timeout time.Duration) {
	h.t.Helper()

	if !h.deny(timeout) {
		h.t.Fatal("--wait failed")
	}

	if err := echo(session); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		h.t.Fatalf("--wait succeeded, but the denied session is still open: %v", err)
	}

	h.mesh.MeshctlWait("intention", "allow", "app", "db", "--replace")
	h.openSession()
}

func (h *sessionHost) requireUnconfirmed() {
	h.t.Helper()

	if h.deny(3 * time.Second) {
		h.t.Fatal("--wait succeeded while a process was behind")
	}
}

func (h *sessionHost) awaitAlert(text string) {
	h.t.Helper()

	check.Within(h.t, killTimeout, "an alert says "+text, func() string {
		alerts := h.mesh.Servers[0].Meshctl("alerts", "-o", "json")
		if strings.Contains(alerts.Stdout, text) {
			return ""
		}

		return alerts.Stdout + alerts.Stderr + "."
	})
}

// restartProxyBehindRelay connects the first process through a relay. After a call of garble, its policies have an unknown kind.
func (h *sessionHost) restartProxyBehindRelay() (garble func()) {
	socket, hidden := h.Machine.Path("proxy.sock"), h.Machine.Path("real.sock")

	h.Proxy.Stop()
	check.NoError(h.t, os.Rename(socket, hidden))

	listener := check.Must(net.ListenUnix("unix", &net.UnixAddr{Name: socket}))
	listener.SetUnlinkOnClose(false)

	var garbling atomic.Bool

	go serveConnections(listener, func(proxy net.Conn) {
		agent, err := net.Dial("unix", hidden)
		if err != nil {
			return
		}

		go relayFeed(agent, proxy, &garbling)

		relayFeed(proxy, agent, new(atomic.Bool))
	})

	h.Proxy.Start()
	_ = h.openSession().Close()

	check.NoError(h.t, listener.Close())
	check.NoError(h.t, os.Rename(hidden, socket))

	return func() { garbling.Store(true) }
}

func relayFeed(from, to net.Conn, garbling *atomic.Bool) {
	defer func() { _ = to.Close() }()

	source, _ := from.(*net.UnixConn)
	target, _ := to.(*net.UnixConn)
	buffer, control := make([]byte, 1<<16), make([]byte, 1<<12)

	for {
		size, controlSize, _, _, err := source.ReadMsgUnix(buffer, control)
		if err != nil || size == 0 {
			return
		}

		data := buffer[:size]
		if garbling.Load() {
			data = bytes.ReplaceAll(data, []byte(`"kind":"policy"`), []byte(`"kind":"future"`))
		}

		_, _, _ = target.WriteMsgUnix(data, control[:controlSize], nil) // a failure ends the other direction

		messages, _ := syscall.ParseSocketControlMessage(control[:controlSize])
		for _, message := range messages {
			descriptors, _ := syscall.ParseUnixRights(&message)
			for _, fd := range descriptors {
				_ = syscall.Close(fd)
			}
		}
	}
}

func TestOldProcessThatRefusesAPlanClosesItsSessions(t *testing.T) {
	t.Parallel()

	forEachProxy(t, func(h *sessionHost) {
		garble := h.restartProxyBehindRelay()
		session, _ := h.strandSession()

		garble()
		h.requireEnforced(session, check.Timeout)
		h.Agent.AwaitLog("cannot apply the latest configuration")
	})
}

func TestUnsupportedProxyFailsWaitAndRaisesAnAlert(t *testing.T) {
	t.Parallel()

	h := newSessionHost(t, meshtest.HostConfig{})
	h.Proxy.Stop()

	standIn := check.Must(net.Dial("unix", h.Machine.Path("proxy.sock")))
	hello := feed.Hello{Proxy: "vm-a", Session: "stand-in", Version: "v0.6.0", FeatureLevel: catalog.MinFeatureLevel - 1, State: feed.Active}
	check.Must(standIn.Write(check.Must(feed.AppendFrame(nil, feed.Frame{Hello: &hello}))))

	h.awaitAlert("mesh-proxy v0.6.0 is too old for its agent")
	h.requireUnconfirmed()

	check.NoError(t, standIn.Close())
	h.Proxy.Start()
	h.mesh.MeshctlWait("intention", "allow", "app", "db", "--replace")
	h.openSession()
}

func TestUnresponsiveOldProcessIsKilledAfterAnAgentRestart(t *testing.T) {
	t.Parallel()

	forEachProxy(t, func(h *sessionHost) {
		session, pid := h.strandSessionInSuccessor()

		h.Agent.Stop()
		check.NoError(h.t, syscall.Kill(pid, syscall.SIGSTOP))
		h.Agent.Start()

		h.requireUnconfirmed()
		h.requireEnforced(session, killTimeout)
		h.awaitAlert("the agent killed it")
	})
}

// Killing the first process would stop the active one. No plan is pending here, so only a probe finds the hang.
func TestStoppedFirstProcessIsResumedToCloseItsSessions(t *testing.T) {
	t.Parallel()

	forEachProxy(t, func(h *sessionHost) {
		session, pid := h.strandSession()
		check.NoError(h.t, syscall.Kill(pid, syscall.SIGSTOP))

		h.awaitAlert("the agent resumed it")
		check.Eventually(h.t, "the session is closed", func() bool { return echo(session) != nil })
		h.requireEnforced(session, check.Timeout)
	})
}

func TestAbsentOrStalledAgentClosesNoSession(t *testing.T) {
	t.Parallel()

	forEachProxy(t, func(h *sessionHost) {
		first, _ := h.strandSession()
		second, _ := h.strandSession()

		// The first process drains while the agent is down. It keeps running, and never reconnects.
		h.Agent.Stop()
		check.NoError(h.t, first.Close())
		h.Proxy.AwaitLog("drained")
		h.Agent.Start()
		h.mesh.MeshctlWait("intention", "allow", "other", "db")

		h.Agent.Freeze()
		time.Sleep(35 * time.Second)
		h.Agent.Thaw()

		h.mesh.MeshctlWait("intention", "allow", "another", "db")
		check.NoError(h.t, echo(second))
		h.requireEnforced(second, check.Timeout)

		if log := h.Agent.Output(); strings.Contains(log, "old proxy process") {
			h.t.Errorf("the agent ended a healthy process:\n%s", log)
		}
	})
}

func TestRoutineChangesCloseNoOldSession(t *testing.T) {
	t.Parallel()

	forEachProxy(t, func(h *sessionHost) {
		session, _ := h.strandSession()

		h.RunService("api", meshtest.Respond("ok"))
		h.DefineCaller("web", "api")
		h.mesh.MeshctlWait("intention", "allow", "web", "api")
		h.Agent.Restart()

		for range 2 {
			h.mesh.MeshctlWait("ca", "rotate", "--hold", "0s")
			check.NoError(h.t, echo(session))
		}

		h.requireEnforced(session, check.Timeout)

		if log := h.Agent.Output(); strings.Contains(log, "old proxy process") {
			h.t.Errorf("the agent ended a healthy process:\n%s", log)
		}
	})
}

func TestUnresponsiveOldProcessOfASupervisedProxyIsKilled(t *testing.T) {
	t.Parallel()

	h := newSessionHost(t, meshtest.HostConfig{})

	h.Proxy.Stop()
	h.Agent.Stop()
	h.Configure(meshtest.HostConfig{ProxyHCL: fmt.Sprintf("supervise = true\nstate_dir = %q", h.Machine.Path("proxy"))})
	h.Agent.Start()
	h.Agent.AwaitLog("proxy attached")

	session, pid := h.strandSessionInSuccessor()
	check.NoError(t, syscall.Kill(pid, syscall.SIGSTOP))

	h.requireUnconfirmed()
	h.requireEnforced(session, killTimeout)

	if log := h.Agent.Output(); strings.Contains(log, "mesh-proxy exited") {
		t.Errorf("the active process stopped too:\n%s", log)
	}
}

func TestOldProcessOutsideTheAgentsPIDNamespaceIsReported(t *testing.T) {
	t.Parallel()

	h := newSessionHost(t, meshtest.HostConfig{})
	session, pid := h.strandSessionInSuccessor()

	h.Agent.Stop()
	h.Agent.Wrapper = []string{"unshare", "--pid", "--fork", "--kill-child", "--mount-proc"}
	h.Agent.Start()
	h.mesh.MeshctlWait("intention", "allow", "other", "db")

	check.NoError(t, syscall.Kill(pid, syscall.SIGSTOP))
	h.awaitAlert("outside the agent's PID namespace")
	h.requireUnconfirmed()

	check.NoError(t, syscall.Kill(pid, syscall.SIGKILL))
	h.requireEnforced(session, check.Timeout)
}

// The agent has the capabilities of its unit, and the proxy reports PIDs that mean other processes to the agent.
func TestUnresponsiveOldProcessInAContainerIsKilled(t *testing.T) {
	t.Parallel()

	h := newSessionHost(t, meshtest.HostConfig{ProxyWrapper: []string{"unshare", "--pid", "--fork", "--kill-child", "--mount-proc"}})

	h.Agent.Stop()
	h.Agent.Wrapper = []string{"setpriv", "--bounding-set", "-all,+dac_override,+sys_ptrace,+net_bind_service,+chown,+setuid,+setgid,+kill"}
	h.Agent.Start()
	h.mesh.MeshctlWait("intention", "allow", "other", "db")

	session, pid := h.strandSessionInSuccessor()
	h.Run("nsenter", fmt.Sprintf("--pid=/proc/%d/ns/pid_for_children", h.Proxy.PID()), "sh", "-c", fmt.Sprint("kill -STOP ", pid))

	h.requireUnconfirmed()
	h.requireEnforced(session, killTimeout)
}
