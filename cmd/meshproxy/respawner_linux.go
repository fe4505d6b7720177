package meshproxy

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/cmd/internal/notify"
)

// respawner starts a new instance of this binary to replace the current process.
//
// A service manager monitors the process that it started. systemd can be told to monitor a different one (MAINPID), and each
// successor becomes a child of systemd so that systemd sees it exit. Other managers don't support this, so the first process
// stays alive until its successor exits, forwarding signals and then exiting with the same status. It is the parent of all
// later processes and shares a socket with them. The socket tells the successors when the first process is gone, and tells the
// first process which successor is serving.
type respawner struct {
	systemd bool
	path    string
	args    []string
	// handedOver is true once another process is serving.
	handedOver atomic.Bool
	// first is the successors' end of the socket. It is nil under systemd, and in a first process that has started none.
	first     *os.File
	successor bool // this process is the successor of a first process that stays alive

	// The first process uses these fields.
	successors *os.File // its end of the socket
	started    chan struct{}
	over       chan struct{} // closed when the serving process has exited
	mu         sync.Mutex
	pids       map[int]bool // successors that are believed to be running
	codes      map[int]int  // the last exit code of each PID, because an exit can be seen before its process is known to serve
	serving    int          // PID of the serving process, or 0 if it is this one
	code       int          // its exit code
	ending     bool         // a termination signal was forwarded
	done       bool         // over is closed
}

const (
	// takeoverFD and firstFD are the file descriptors that a successor inherits.
	takeoverFD = 3
	firstFD    = 4
	// successorFlag makes a process a successor.
	successorFlag = "--heir"
	// signalExit plus the signal number is the exit code if the serving process was killed, as in shells.
	signalExit = 128
)

// newRespawner determines how this process was started. It resolves the binary's path now, because an upgrade may replace the file later.
func newRespawner(successor bool, args []string, env func(string) string) (*respawner, error) {
	r := &respawner{
		systemd: managed(successor, env), pids: map[int]bool{}, codes: map[int]int{}, started: make(chan struct{}, 1), over: make(chan struct{}),
		args: slices.DeleteFunc(slices.Clone(args[1:]), func(arg string) bool { return arg == successorFlag }),
	}
	path, err := exec.LookPath(args[0])
	if err == nil {
		path, err = filepath.Abs(path)
	}
	if err != nil {
		path, err = os.Executable()
	}
	if err != nil {
		return nil, fmt.Errorf("locate the mesh-proxy binary: %w", err)
	}
	r.path = path
	if successor && !r.systemd {
		syscall.CloseOnExec(firstFD)
		r.successor, r.first = true, os.NewFile(firstFD, "first process")
	}
	return r, nil
}

// Environment variables that systemd sets to specify where and how often to notify it.
const (
	notifyVariable   = "NOTIFY_SOCKET"
	watchdogVariable = "WATCHDOG_"
)

// managed reports whether systemd monitors this process itself, rather than one of its ancestors.
func managed(successor bool, env func(string) string) bool {
	return notify.Managed(env) || successor && env(notifyVariable) != ""
}

// environment returns the environment for successors.
func (r *respawner) environment() []string {
	if r.systemd {
		return os.Environ()
	}
	return slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.HasPrefix(v, notifyVariable+"=") || strings.HasPrefix(v, watchdogVariable)
	})
}

// start starts a successor and passes it one end of a takeover connection.
func (r *respawner) start(takeover *os.File) (*os.Process, error) {
	if !r.systemd && r.first == nil {
		if err := r.becomeFirst(); err != nil {
			return nil, err
		}
	}
	attr := &syscall.ProcAttr{Env: r.environment(), Files: []uintptr{0, 1, 2, takeover.Fd()}, Sys: &syscall.SysProcAttr{}}
	if r.first != nil {
		attr.Files = append(attr.Files, r.first.Fd())
	}
	if r.systemd || r.successor {
		attr.Sys.Cloneflags = unix.CLONE_PARENT
	}
	pid, err := syscall.ForkExec(r.path, append([]string{r.path, successorFlag}, r.args...), attr) //nolint:gosec // runs this same binary
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", r.path, err)
	}
	if r.successors != nil {
		r.mu.Lock()
		r.pids[pid] = true
		r.mu.Unlock()
		select {
		case r.started <- struct{}{}:
		default:
		}
	}
	return os.FindProcess(pid)
}

// becomeFirst sets this process up as the first process, and creates the socket that it shares with its successors.
func (r *respawner) becomeFirst() error {
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return fmt.Errorf("create a socket for successor processes: %w", err)
	}
	r.successors, r.first = os.NewFile(uintptr(pair[0]), "successors"), os.NewFile(uintptr(pair[1]), "first process")
	go r.listen()
	go r.reap()
	return nil
}

// serves notifies the first process that this process is now serving.
func (r *respawner) serves() {
	if r.successor {
		_, _ = r.first.Write(binary.BigEndian.AppendUint32(nil, uint32(os.Getpid()))) //nolint:gosec // a PID; it fails if the first process is gone
	}
}

// whenOrphaned calls then after the first process exits. It has no effect except in a successor.
func (r *respawner) whenOrphaned(then func()) {
	if r.successor {
		go func() {
			_, _ = io.Copy(io.Discard, r.first) // nothing is ever sent
			then()
		}()
	}
}

// listen tracks which successor is serving.
func (r *respawner) listen() {
	var pid [4]byte
	for {
		if _, err := io.ReadFull(r.successors, pid[:]); err != nil {
			return
		}
		r.setServing(int(binary.BigEndian.Uint32(pid[:])))
	}
}

// setServing records that a successor is serving. It may already have exited.
func (r *respawner) setServing(pid int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.serving = pid
	if isChild(pid) {
		delete(r.codes, pid) // an earlier process with the same PID left it
	}

	if _, gone := r.codes[pid]; !gone && !r.pids[pid] { // another successor started it
		r.pids[pid] = true
		if r.ending {
			_ = syscall.Kill(pid, syscall.SIGTERM) // its PID wasn't known when the signal arrived
		}
	}

	r.check()
}

// isChild reports whether pid is a child of this process that hasn't been reaped.
func isChild(pid int) bool {
	return unix.Waitid(unix.P_PID, pid, new(unix.Siginfo), unix.WEXITED|unix.WNOHANG|unix.WNOWAIT, nil) == nil
}

// check closes over if the serving process has exited. The caller must hold r.mu.
func (r *respawner) check() {
	if code, gone := r.codes[r.serving]; gone && !r.done {
		r.done, r.code = true, code
		close(r.over)
	}
}

// wait waits for the serving process to exit and returns its exit code. It returns 0 immediately unless this is a first process
// that has handed over.
func (r *respawner) wait() int {
	if r.successors == nil || !r.handedOver.Load() {
		return 0
	}
	<-r.over
	return r.code
}

// reap waits for child processes to exit, and records their exit codes.
func (r *respawner) reap() {
	for range r.started {
		for {
			var status syscall.WaitStatus
			pid, err := syscall.Wait4(-1, &status, 0, nil)
			if errors.Is(err, syscall.EINTR) {
				continue
			}
			if err != nil {
				break // no children are left
			}
			r.mu.Lock()
			delete(r.pids, pid)
			r.codes[pid] = status.ExitStatus()
			if status.Signaled() {
				r.codes[pid] = signalExit + int(status.Signal())
			}
			r.check()
			r.mu.Unlock()
		}
	}
}

// signal forwards a signal to all successors.
func (r *respawner) signal(sig syscall.Signal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ending = r.ending || sig == syscall.SIGTERM || sig == syscall.SIGINT
	for pid := range r.pids {
		_ = syscall.Kill(pid, sig) // it fails only if the process is already gone
	}
}
