package capture

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// cgroupFolder returns the directory of a v2 cgroup.
func cgroupFolder(path string) string {
	var mount unix.Statfs_t
	if unix.Statfs(cgroupMount, &mount) == nil && mount.Type == unix.CGROUP2_SUPER_MAGIC {
		return cgroupMount + path
	}
	return cgroupMount + "/unified" + path
}

// cgroupID returns a cgroup's inode, or 0 if the cgroup doesn't exist or its name can't be written in a rule.
func cgroupID(path string) uint64 {
	var folder unix.Stat_t
	if path == "/" || path != filepath.Clean(path) || strings.ContainsFunc(path, func(r rune) bool { return r < ' ' || r == '"' || r == '*' }) ||
		unix.Stat(cgroupFolder(path), &folder) != nil {
		return 0
	}
	return folder.Ino
}

// uptime reads the monotonic clock, which the kernel uses to expire a trial. It can't be set.
func uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // always available on Linux
	return time.Duration(now.Nano())
}

func memoryFile(content string) (*os.File, error) {
	fd, err := unix.MemfdCreate("rules", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, err
	}
	f := os.NewFile(uintptr(fd), "rules")
	if _, err := f.WriteAt([]byte(content), 0); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// generation returns a number that grows by one with each transaction on any table.
func generation() (uint32, error) {
	req := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_GETGEN, 0)
	req.AddData(&nl.Nfgenmsg{})
	answer, err := req.Execute(unix.NETLINK_NETFILTER, 0)
	const at = nl.SizeofNfgenmsg + unix.SizeofNlAttr // NFTA_GEN_ID is the first attribute
	switch {
	case errors.Is(err, unix.EPERM):
		return 0, fmt.Errorf("%w: capture requires CAP_NET_ADMIN; if systemd runs the agent, grant it with: meshctl capture on", err)
	case IsTransient(err):
		return 0, fmt.Errorf("query nftables: %w", err)
	case err != nil:
		return 0, fmt.Errorf("this kernel does not support nftables: %w", err)
	case len(answer) == 0 || len(answer[0]) < at+4:
		return 0, errors.New("the kernel did not report the nftables ruleset generation")
	}
	return binary.BigEndian.Uint32(answer[0][at:]), nil
}
