package server

import (
	"fmt"
	"math"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/capacity"
	"github.com/meshd/meshd/server/state"
)

const (
	// A disk is low on space if it has less than lowDiskBytes and less than lowDiskPercent free.
	lowDiskBytes   = 1 << 30
	lowDiskPercent = 10
	// measureTimeout is how long a scan waits for a measurement. A hung disk must not block the alerts.
	measureTimeout = 200 * time.Millisecond
)

// headroom warns about what only this server can see running out: its disk, its file descriptors, and its clients' tokens. The zero value
// is ready to use.
type headroom struct {
	tokens capacity.TokenUse

	measuring atomic.Bool
	measured  atomic.Pointer[[]client.Alert]
}

func (h *headroom) alerts(server, dataDir string, s *state.Snapshot, now time.Time) []client.Alert {
	tokens := h.tokens.Alerts(func(hash string) (acl.Token, bool) { return state.ValidToken(s, hash) }, now)

	if h.measuring.CompareAndSwap(false, true) {
		done := make(chan struct{})

		go func() {
			h.measured.Store(new(slices.Concat(diskAlerts(server, dataDir), descriptorAlerts(server))))
			h.measuring.Store(false)
			close(done)
		}()

		select {
		case <-done:
		case <-time.After(measureTimeout):
		}
	}

	if measured := h.measured.Load(); measured != nil {
		return slices.Concat(tokens, *measured)
	}

	return tokens
}

// diskAlerts warns before the data directory's file system is full.
func diskAlerts(server, dataDir string) []client.Alert {
	var disk unix.Statfs_t
	if unix.Statfs(dataDir, &disk) != nil {
		return nil // writes report their own errors
	}

	free := disk.Bavail * uint64(disk.Bsize) //nolint:gosec // a block has a positive size
	if free >= lowDiskBytes || disk.Bavail*100 >= disk.Blocks*lowDiskPercent {
		return nil
	}

	return []client.Alert{{
		ID: "capacity/disk/" + server, Code: "capacity", Severity: client.FactWarn,
		Summary: fmt.Sprintf("server %s is low on disk space in %s", server, dataDir),
		Cause:   fmt.Sprintf("only %d MiB are left; when the disk is full, the server rejects changes", free>>20),
		Remedy:  "free up space, or enlarge the file system",
	}}
}

// descriptorAlerts warns before the process reaches its limit on open files. It needs /proc.
func descriptorAlerts(server string) []client.Alert {
	var limit unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_NOFILE, &limit) != nil {
		return nil
	}

	open, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		return nil
	}

	return capacity.Alerts(capacity.Usage{
		ID: "descriptors/" + server, Subject: "server " + server,
		Used: len(open), Limit: int(min(limit.Cur, math.MaxInt32)), Unit: "open files",
		Effect: "it can't accept connections or open files",
		Remedy: "raise the server's limit on open files",
	})
}
