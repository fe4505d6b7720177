package machines

import (
	"bytes"
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// Process is a running daemon of a host. Its output is appended to a file.
type Process struct {
	Name string
	// Log is the path of its output.
	Log string

	cmd  *exec.Cmd
	done chan struct{}
	err  error
}

// tailLines is how much of its output a daemon of a failed test shows.
const tailLines = 40

// Start starts a daemon, which ends with the test at the latest. Its output is
// appended to LABEL.log in the host's folder.
func (h *Host) Start(label, name string, args ...string) *Process {
	h.T.Helper()
	p := &Process{cmd: h.Command(context.Background(), name, args...), Name: h.Name + " " + label, done: make(chan struct{})}
	p.Log = h.Path(label + ".log")
	out, err := os.OpenFile(p.Log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		h.T.Fatal(err)
	}
	p.cmd.Stdout, p.cmd.Stderr = out, out
	// ip netns exec replaces itself, so that the PID is the daemon's own.
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := Spawn(p.cmd); err != nil {
		h.T.Fatal(err)
	}
	go func() {
		p.err = p.cmd.Wait()
		_ = out.Close()
		close(p.done)
	}()
	h.T.Cleanup(func() {
		p.Kill(syscall.SIGKILL)
		if h.T.Failed() {
			h.T.Logf("%s said:\n%s", p.Name, Tail(p.Log, tailLines))
		}
	})
	return p
}

// spawns starts commands on one thread that lives as long as the tests: Linux
// kills the children of a thread that ends (PR_SET_PDEATHSIG, prctl(2)), and
// threads of Host.Inside do end.
var spawns = sync.OnceValue(func() chan<- func() {
	work := make(chan func())
	go func() {
		runtime.LockOSThread()
		for f := range work {
			f()
		}
	}()
	return work
})

// Spawn starts a command that is killed when the test process exits, and not before.
func Spawn(cmd *exec.Cmd) error {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = &syscall.SysProcAttr{}
	}
	cmd.SysProcAttr.Pdeathsig = syscall.SIGKILL

	done := make(chan error)
	spawns() <- func() { done <- cmd.Start() }
	return <-done
}

// PID is that of the daemon itself.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Done is closed when the process has ended; Err says how.
func (p *Process) Done() <-chan struct{} { return p.done }

// Err is how the process ended: nil after an exit with status 0. It is known once
// Done is closed.
func (p *Process) Err() error {
	<-p.done
	return p.err
}

// Running reports whether the process has not ended.
func (p *Process) Running() bool {
	select {
	case <-p.done:
		return false
	default:
		return true
	}
}

// Kill sends a signal and, if it must end the process, waits for the end.
func (p *Process) Kill(sig syscall.Signal) {
	if !p.Running() {
		return
	}
	_ = p.cmd.Process.Signal(sig)
	if sig == syscall.SIGKILL {
		<-p.done
		if group := p.cmd.Process.Pid; syscall.Kill(-group, syscall.SIGKILL) == nil { // its workers, such as nginx's
			for late := time.Now().Add(5 * time.Second); groupLives(group) && time.Now().Before(late); {
				<-time.After(time.Millisecond)
			}
		}
	}
}

// Freeze suspends the process and its workers, and waits until all threads of the process have stopped.
func (p *Process) Freeze(t *testing.T) {
	t.Helper()
	check.NoError(t, syscall.Kill(-p.PID(), syscall.SIGSTOP))

	check.Eventually(t, p.Name+" is suspended", func() bool {
		threads, _ := filepath.Glob("/proc/" + strconv.Itoa(p.PID()) + "/task/*/stat") // the pattern is valid
		for _, path := range threads {
			stat, err := os.ReadFile(path)
			if err != nil || !bytes.Contains(stat, []byte(") T ")) {
				return false
			}
		}
		return true
	})
}

// Thaw resumes a frozen process.
func (p *Process) Thaw(t *testing.T) {
	t.Helper()
	check.NoError(t, syscall.Kill(-p.PID(), syscall.SIGCONT))
}

// groupLives reports whether a process of a group may still have sockets. A zombie has none.
func groupLives(group int) bool {
	all, _ := filepath.Glob("/proc/[0-9]*/stat") // the pattern is valid
	for _, path := range all {
		stat, _ := os.ReadFile(path) // it may have ended
		fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
		if len(fields) > 2 && fields[0] != "Z" && fields[2] == strconv.Itoa(group) {
			return true
		}
	}
	return false
}

// Stop asks the process to end and returns when it has.
func (p *Process) Stop(t *testing.T, within time.Duration) {
	t.Helper()
	p.Kill(syscall.SIGTERM)
	select {
	case <-p.done:
	case <-time.After(within):
		t.Fatalf("%s did not end within %s of SIGTERM:\n%s", p.Name, within, Tail(p.Log, tailLines))
	}
}

// Tail returns the last lines of a file, or what keeps it from being read.
func Tail(path string, lines int) string {
	data, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	all := strings.Split(strings.TrimRight(string(data), "\n"), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

// RemoveCgroups waits until the control groups of a name are empty, and removes them.
func RemoveCgroups(t *testing.T, name string) {
	t.Helper()
	const remove = `find /sys/fs/cgroup -depth -type d -path "*/$1*" -exec rmdir {} + && ! find /sys/fs/cgroup -maxdepth 2 -name "$1" | grep .`
	check.Within(t, check.Timeout, "the control groups are empty", func() string {
		out, _ := exec.Command("sh", "-c", remove, "sh", name).CombinedOutput()
		return string(out)
	})
}
