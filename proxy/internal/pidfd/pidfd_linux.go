package pidfd

import (
	"errors"
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// BootID returns a value that changes with every boot, or "" if it is unknown.
func BootID() string {
	id, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")

	return strings.TrimSpace(string(id))
}

// OfPeer returns the process at the other end of a Unix socket. claimedPID is the PID that the process has in its own namespace.
// OfPeer fails if the peer is a different process, such as a relay, or is the caller itself.
func OfPeer(conn net.Conn, claimedPID int) (*Process, error) {
	socket, ok := conn.(*net.UnixConn)
	if !ok {
		return nil, errors.New("it is not connected through a Unix socket")
	}

	raw, err := socket.SyscallConn()
	if err != nil {
		return nil, err
	}

	var process *Process

	closed := raw.Control(func(fd uintptr) { process, err = ofSocket(int(fd), claimedPID) })

	return process, errors.Join(closed, err)
}

func ofSocket(socket, claimedPID int) (*Process, error) {
	peer, err := unix.GetsockoptUcred(socket, unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err != nil {
		return nil, fmt.Errorf("read peer credentials: %w", err)
	}

	pid := int(peer.Pid) // 0 if the peer is outside this PID namespace
	if pid == os.Getpid() || pid != 0 && pid != claimedPID && innermostPID(pid) != claimedPID {
		return nil, fmt.Errorf("it is connected through process %d", pid)
	}

	fd, err := unix.GetsockoptInt(socket, unix.SOL_SOCKET, unix.SO_PEERPIDFD)
	if errors.Is(err, unix.ENOPROTOOPT) {
		if pid == 0 {
			return nil, errOtherNamespace
		}

		fd, err = unix.PidfdOpen(pid, 0)
		if err == nil && hungUp(socket) { // the PID may have been reused
			_ = unix.Close(fd)
			return nil, ErrExited
		}
	}

	if err != nil {
		return nil, fmt.Errorf("open a pidfd: %w", err)
	}

	process := &Process{fd: fd}
	if stat, err := readStat(pid); err == nil && !process.Exited() {
		process.id = ID{PID: pid, Namespace: ownNamespace(), Started: stat.started}
	}

	return process, nil
}

var errOtherNamespace = errors.New("it is outside the agent's PID namespace")

func ownNamespace() string {
	name, _ := os.Readlink("/proc/self/ns/pid")

	return name
}

func hungUp(socket int) bool { return ready(socket, unix.POLLRDHUP) }

func ready(fd int, event int16) bool {
	fds := []unix.PollFd{{Fd: int32(fd), Events: event}} //nolint:gosec // descriptors fit
	n, err := unix.Poll(fds, 0)

	return err == nil && n > 0
}

// Open returns the process with an ID from the current boot.
func Open(id ID) (*Process, error) {
	if id.PID == 0 || id.Namespace != ownNamespace() {
		return nil, errOtherNamespace
	}

	fd, err := unix.PidfdOpen(id.PID, 0)
	if errors.Is(err, unix.ESRCH) || errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOENT) { // the last two: a thread has the PID now
		return nil, ErrExited
	}

	if err != nil {
		return nil, fmt.Errorf("open a pidfd: %w", err)
	}

	process := &Process{fd: fd, id: id}

	stat, err := readStat(id.PID)
	if process.Exited() || err == nil && stat.started != id.Started {
		err = ErrExited
	}

	if err != nil {
		process.Close()
		return nil, err
	}

	return process, nil
}

// Close releases the handle.
func (p *Process) Close() { _ = unix.Close(p.fd) }

// Exited reports whether the process has exited, even if its parent hasn't reaped it.
func (p *Process) Exited() bool { return ready(p.fd, unix.POLLIN) }

// Kill sends SIGKILL. It succeeds if the process has already exited.
func (p *Process) Kill() error { return p.signal(unix.SIGKILL) }

// Resume sends SIGCONT.
func (p *Process) Resume() error { return p.signal(unix.SIGCONT) }

func (p *Process) signal(signal unix.Signal) error {
	switch err := unix.PidfdSendSignal(p.fd, signal, nil, 0); {
	case errors.Is(err, unix.ESRCH):
		return nil
	case errors.Is(err, unix.EINVAL):
		return errOtherNamespace
	default:
		return err
	}
}

// IsParentOf reports whether child is known to be a child of p.
func (p *Process) IsParentOf(child *Process) bool {
	stat, err := readStat(child.id.PID)

	return err == nil && p.id.PID != 0 && stat.parent == p.id.PID
}

// MayHaveConnections reports whether the process has a TCP or UDP socket other than its standard streams, or can't be inspected.
func (p *Process) MayHaveConnections() bool {
	dir := procPath(p.id.PID, "fd/")

	entries, err := os.ReadDir(dir)
	if err != nil {
		return true
	}

	for _, entry := range entries {
		if fd, _ := strconv.Atoi(entry.Name()); fd > unix.Stderr && mayBeNetworkSocket(dir+entry.Name()) {
			return true
		}
	}

	return false
}

func mayBeNetworkSocket(path string) bool {
	target, err := os.Readlink(path)
	if err != nil {
		return !errors.Is(err, os.ErrNotExist)
	}

	if !strings.HasPrefix(target, "socket:") {
		return false
	}

	name := make([]byte, 32)

	n, err := unix.Getxattr(path, "system.sockprotoname", name)
	if err != nil {
		return true
	}

	protocol := string(name[:n])

	return !strings.HasPrefix(protocol, "UNIX") && !strings.HasPrefix(protocol, "NETLINK")
}

// procPath returns the path of a process's file in /proc, or "" if /proc shows another PID namespace.
func procPath(pid int, name string) string {
	if self, _ := os.Readlink("/proc/self"); self != strconv.Itoa(os.Getpid()) {
		return ""
	}

	return "/proc/" + strconv.Itoa(pid) + "/" + name
}

// innermostPID returns the PID that a process has in its own namespace, or 0 if it is unknown.
func innermostPID(pid int) int {
	status, _ := os.ReadFile(procPath(pid, "status"))

	for line := range strings.Lines(string(status)) {
		if strings.HasPrefix(line, "NSpid:") {
			fields := strings.Fields(line)
			innermost, _ := strconv.Atoi(fields[len(fields)-1])

			return innermost
		}
	}

	return 0
}

// stat has fields of /proc/PID/stat; see proc_pid_stat(5).
type stat struct {
	parent  int
	started uint64
}

func readStat(pid int) (stat, error) {
	const parentField, startedField = 1, 19 // counted from the field after the command name

	data, err := os.ReadFile(procPath(pid, "stat"))
	if err != nil {
		return stat{}, fmt.Errorf("inspect process %d: %w", pid, err)
	}

	line := string(data)

	fields := strings.Fields(line[strings.LastIndexByte(line, ')')+1:])
	if len(fields) <= startedField {
		return stat{}, fmt.Errorf("inspect process %d: its stat file is too short", pid)
	}

	parent, parentErr := strconv.Atoi(fields[parentField])
	started, startedErr := strconv.ParseUint(fields[startedField], 10, 64)

	return stat{parent: parent, started: started}, errors.Join(parentErr, startedErr)
}
