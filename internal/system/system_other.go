//go:build !linux

package system

import (
	"io/fs"
	"os"
	"syscall"
	"time"
)

// OwnGroup changes nothing: the features that start programs need Linux.
func OwnGroup(bool) *syscall.SysProcAttr { return nil }

// KillGroup kills only the process.
func KillGroup(p *os.Process) error { return p.Kill() }

// Changed returns when a file was last modified.
func Changed(info fs.FileInfo) time.Time { return info.ModTime() }
