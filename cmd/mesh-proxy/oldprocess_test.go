package main_test

import (
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
)

// generation is an old process and its only session.
type generation struct {
	pid     int
	session net.Conn
}

// leaveSessions restarts the proxy n times, and opens a session before each restart. It also returns the active process.
func (w *world) leaveSessions(active, n int) ([]generation, int) {
	w.t.Helper()

	var old []generation
	for range n {
		session, err := w.talk()
		check.NoError(w.t, err)

		old = append(old, generation{pid: active, session: session})
		active = w.mustRestart()
	}

	return old, active
}

// underSystemd makes later processes behave as in a systemd unit. They are all children of the test.
func underSystemd(t *testing.T) {
	t.Helper()

	path, _ := manager(t)
	t.Setenv("NOTIFY_SOCKET", path)
	t.Setenv("SYSTEMD_EXEC_PID", "")
}

// awaitExit waits until a child process has exited.
func awaitExit(t *testing.T, pid int) {
	t.Helper()

	check.Eventually(t, "the process exits", func() bool {
		exited, err := syscall.Wait4(pid, nil, syscall.WNOHANG, nil)
		return exited == pid || errors.Is(err, syscall.ECHILD)
	})
}

func stopProcess(t *testing.T, pid int) {
	t.Helper()

	check.NoError(t, syscall.Kill(pid, syscall.SIGTERM))
	awaitExit(t, pid)
}

func awaitOutlook(t *testing.T, srv *feed.Server, pid int, want feed.Outlook) {
	t.Helper()

	check.Eventually(t, "the process reports its outlook", func() bool {
		return slices.ContainsFunc(srv.Status(), func(s feed.ProxyStatus) bool {
			return s.PID == pid && s.Outlook == want && s.Until.IsZero() == (want.DeadlineCause == "")
		})
	})
}

func (w *world) awaitLog(text string, times int) {
	w.t.Helper()

	check.Eventually(w.t, "the log says: "+text, func() bool {
		log, err := os.ReadFile(filepath.Join(w.dir, "log"))
		return err == nil && strings.Count(string(log), text) >= times
	})
}

// TestOldProcessesExitInAnyOrder runs without an agent. Each process's counts are kept exactly once, even if it is killed.
func TestOldProcessesExitInAnyOrder(t *testing.T) {
	w := newWorld(t, echoApp(t))
	underSystemd(t)
	srv, stopAgent := w.agent()
	first := w.proxy()
	w.ready(srv)
	check.Eventually(t, "the plan is on disk", func() bool {
		_, err := feed.NewDiskCache(w.state).Plan()
		return err == nil
	})
	stopAgent()
	w.forget()

	old, active := w.leaveSessions(first.Process.Pid, 4)
	w.counts(4)

	for _, i := range []int{2, 1} {
		check.NoError(t, old[i].session.Close())
		awaitExit(t, old[i].pid)
		w.countsNow(4)
	}

	check.NoError(t, syscall.Kill(old[3].pid, syscall.SIGKILL))
	awaitExit(t, old[3].pid)

	last := w.mustRestart()
	awaitExit(t, active)
	w.countsNow(4)
	check.NoError(t, echo(old[0].session))

	stopProcess(t, last)
	awaitExit(t, old[0].pid)
}

func TestProcessLimitClosesTheYoungestSessions(t *testing.T) {
	w := newWorld(t, echoApp(t))
	srv, _ := w.agent()
	first := w.proxy("--restart-drain-timeout", "0")
	w.ready(srv)

	kept, active := w.leaveSessions(first.Process.Pid, feed.MaxOldProcesses)
	awaitOutlook(t, srv, active, feed.Outlook{ClosesAtNextUpgrade: true})
	w.awaitLog("the next upgrade or restart will gradually close", 1)

	excess, active := w.leaveSessions(active, 2)
	for _, old := range excess {
		awaitOutlook(t, srv, old.pid, feed.Outlook{DeadlineCause: feed.DeadlineProcessLimit})
		check.NoError(t, echo(old.session))
	}
	for _, old := range kept {
		awaitOutlook(t, srv, old.pid, feed.Outlook{})
		check.NoError(t, echo(old.session))
	}

	check.NoError(t, kept[3].session.Close())
	awaitOutlook(t, srv, active, feed.Outlook{})
}

// systemd waits only for the main process, so that one must exit last.
func TestStopOutlastsOldProcesses(t *testing.T) {
	w := newWorld(t, echoApp(t))
	underSystemd(t)
	srv, _ := w.agent()
	first := w.proxy()
	w.ready(srv)

	old, active := w.leaveSessions(first.Process.Pid, 4)
	check.NoError(t, syscall.Kill(active, syscall.SIGTERM))
	check.Must(syscall.Wait4(active, nil, 0, nil))

	for _, process := range old {
		if exited, err := syscall.Wait4(process.pid, nil, syscall.WNOHANG, nil); exited == 0 && err == nil {
			t.Errorf("old process %d is still running", process.pid)
		}
	}
}

func TestRestartFailsWithoutASupervisionSocket(t *testing.T) {
	w := newWorld(t, echoApp(t))
	srv, _ := w.agent()
	first := w.proxy()
	w.ready(srv)
	session := check.Must(w.talk())

	occupied := filepath.Join(w.state, "old-"+srv.Status()[0].Session[:8])
	check.NoError(t, os.Mkdir(occupied, 0o700))

	if _, problem := w.restart(); !strings.Contains(problem, "cannot create the socket") {
		t.Errorf("the restart reported %q", problem)
	}
	w.settled(srv, first.Process.Pid)
	check.NoError(t, echo(session))

	check.NoError(t, os.Remove(occupied))
	w.mustRestart()
	check.NoError(t, echo(session))
}

func TestStopKillsAnOldProcessThatHangs(t *testing.T) {
	w := newWorld(t, echoApp(t))
	underSystemd(t)
	srv, _ := w.agent()
	first := w.proxy()
	w.ready(srv)

	old, active := w.leaveSessions(first.Process.Pid, 2)
	w.counts(2)
	check.NoError(t, syscall.Kill(old[1].pid, syscall.SIGSTOP))

	stopProcess(t, active)
	awaitExit(t, old[0].pid)
	awaitExit(t, old[1].pid)
}

func TestStalledOldProcessFindsTheNewestSupervisor(t *testing.T) {
	w := newWorld(t, echoApp(t))
	underSystemd(t)
	srv, _ := w.agent()
	first := w.proxy()
	w.ready(srv)

	old, active := w.leaveSessions(first.Process.Pid, 1)
	w.counts(1)
	check.NoError(t, syscall.Kill(old[0].pid, syscall.SIGSTOP))
	for range 4 {
		replaced := active
		active = w.mustRestart()
		awaitExit(t, replaced)
	}

	check.NoError(t, syscall.Kill(old[0].pid, syscall.SIGCONT))
	check.NoError(t, echo(old[0].session))
	w.countsNow(1)

	stopProcess(t, active)
	awaitExit(t, old[0].pid)
	w.awaitLog("msg=drained", 6)
	if log := check.Must(os.ReadFile(filepath.Join(w.dir, "log"))); strings.Contains(string(log), "cause=unsupervised") {
		t.Error("the old process lost its supervisor")
	}
}

// TestOldProcessesAreAdoptedAfterACrash also checks that the new main process doesn't repeat what the crashed one had reported.
func TestOldProcessesAreAdoptedAfterACrash(t *testing.T) {
	w := newWorld(t, echoApp(t))
	underSystemd(t)
	srv, _ := w.agent()
	first := w.proxy()
	w.ready(srv)

	old, active := w.leaveSessions(first.Process.Pid, 2)
	w.counts(2)
	check.NoError(t, syscall.Kill(active, syscall.SIGKILL))
	awaitExit(t, active)

	restarted := w.proxy()
	w.awaitLog("adopted an old process", 2)
	check.NoError(t, echo(old[0].session))

	check.NoError(t, old[1].session.Close())
	awaitExit(t, old[1].pid)
	_, err := w.talk()
	check.NoError(t, err)
	w.counts(1)

	stopProcess(t, restarted.Process.Pid)
	awaitExit(t, old[0].pid)
}

func TestOldProcessWithoutASupervisorExits(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for the adoption timeout")
	}

	w := newWorld(t, echoApp(t))
	underSystemd(t)
	srv, _ := w.agent()
	first := w.proxy()
	w.ready(srv)

	old, active := w.leaveSessions(first.Process.Pid, 1)
	check.NoError(t, syscall.Kill(active, syscall.SIGKILL))
	awaitExit(t, active)

	awaitReset(t, old[0].session)
	awaitExit(t, old[0].pid)
}

// installVersion replaces the world's program with a build that has the given version.
func (w *world) installVersion(version string) {
	w.t.Helper()

	w.program = filepath.Join(w.dir, "mesh-proxy")
	_ = os.Remove(w.program) // it doesn't exist at first

	build := exec.Command("go", "build", "-buildvcs=false", "-ldflags", "-s -X main.version="+version, "-o", w.program, ".")
	if out, err := build.CombinedOutput(); err != nil {
		w.t.Fatalf("build %s: %v\n%s", version, err, out)
	}
}

func TestVersionSkewAndDowngradeCloseSessions(t *testing.T) {
	w := newWorld(t, echoApp(t))
	srv, _ := w.agent()
	w.installVersion("v0.8.0")
	active := w.proxy("--restart-drain-timeout", "0").Process.Pid
	w.ready(srv)

	replaceWith := func(version string) int {
		w.installVersion(version)

		var old []generation
		old, active = w.leaveSessions(active, 1)

		return old[0].pid
	}

	v8 := replaceWith("v0.9.0")
	awaitOutlook(t, srv, v8, feed.Outlook{ClosesAtNextMinor: true})

	v9 := replaceWith("v1.0.0")
	awaitOutlook(t, srv, v8, feed.Outlook{DeadlineCause: feed.DeadlineVersionSkew})
	awaitOutlook(t, srv, v9, feed.Outlook{ClosesAtNextMinor: true})

	newer, next := w.leaveSessions(active, 1)
	active = next
	awaitOutlook(t, srv, replaceWith("v0.9.0"), feed.Outlook{DeadlineCause: feed.DeadlineDowngrade})
	awaitOutlook(t, srv, newer[0].pid, feed.Outlook{DeadlineCause: feed.DeadlineDowngrade})
	awaitOutlook(t, srv, v9, feed.Outlook{})
}

// countsNow is like counts, but doesn't wait.
func (w *world) countsNow(want float64) {
	w.t.Helper()

	if got := check.Must(w.sessions()); got != want {
		w.t.Errorf("%v sessions are counted, want %v", got, want)
	}
}
