package system

import (
	"io/fs"
	"os"
	"syscall"
	"time"
)

// OwnGroup starts a program in a process group of its own. One that is tied gets SIGTERM when
// the thread ends that started it.
func OwnGroup(tied bool) *syscall.SysProcAttr {
	if tied {
		return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
	}
	return &syscall.SysProcAttr{Setpgid: true}
}

// KillGroup kills a process of OwnGroup, and all that it has started.
func KillGroup(p *os.Process) error { return syscall.Kill(-p.Pid, syscall.SIGKILL) }

// Changed returns when a file was last changed in any way. Unlike its time of modification,
// nobody can set that.
func Changed(info fs.FileInfo) time.Time {
	if stat, ok := info.Sys().(*syscall.Stat_t); ok {
		return time.Unix(stat.Ctim.Unix())
	}
	return info.ModTime()
}
