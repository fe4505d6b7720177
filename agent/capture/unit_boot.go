package capture

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// bootWindow is how long after Restore the proxy may still be starting.
	bootWindow = time.Minute
	// bootProxyWait is the longest that one hook waits for it.
	bootProxyWait     = 4 * time.Second
	bootProxyInterval = 50 * time.Millisecond
)

// markRestored starts the bootWindow.
func markRestored(dir statedir.Dir) {
	_ = os.Chtimes(dir.Path(unitKeyFile), time.Time{}, time.Now()) // the file exists only on hosts with exact units
}

// awaitProxyAtBoot briefly delays a unit whose first connection would be refused because the proxy hasn't started yet. The drop-in
// can't order every unit after the proxy; see UnitDropInFor.
func awaitProxyAtBoot(ctx context.Context, dataDir, cgroup string) {
	info, err := os.Stat(filepath.Join(dataDir, unitKeyFile))
	if err != nil || time.Since(info.ModTime()).Abs() > bootWindow {
		return
	}

	port := savedUnitPort(dataDir, cgroup)
	if port == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, bootProxyWait)
	defer cancel()

	for {
		sockets, err := procnet.Scan()
		listening := slices.ContainsFunc(sockets, func(s procnet.Socket) bool { return s.Address.Port() == port })

		if err != nil || listening || !retry.Sleep(ctx, bootProxyInterval) {
			return
		}
	}
}

// savedUnitPort returns the port to which the saved rules redirect a unit, or 0.
func savedUnitPort(dataDir, cgroup string) uint16 {
	dir, err := statedir.Open(dataDir)
	if err != nil {
		return 0
	}

	saved, _ := readState(dir) // on error, the mode is Off
	if saved.Mode == Off {
		return 0
	}

	for _, c := range saved.Networks[""].Callers {
		if c.Unit && c.Cgroup == cgroup {
			return c.Port
		}
	}

	return 0
}
