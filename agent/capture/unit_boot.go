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

	// bootRulesWait is the longest that one hook waits for the boot rules. It is below systemd's default TimeoutStartSec.
	bootRulesWait     = time.Minute
	bootRulesInterval = 250 * time.Millisecond
)

// awaitBootRules delays a unit that would open a protected port before any rules are loaded. It doesn't wait if nothing is
// loading them, as on a host whose agent is disabled.
func awaitBootRules(ctx context.Context, dataDir, cgroup string) {
	if !unitHasProcesses("meshd-capture.service") && !unitHasProcesses("meshd-agent.service") {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, bootRulesWait)
	defer cancel()

	for needsBootRules(dataDir, cgroup) {
		if !retry.Sleep(ctx, bootRulesInterval) {
			return
		}
	}
}

func unitHasProcesses(name string) bool {
	cgroup := findUnitCgroup("/", name)
	if cgroup == "" {
		return false
	}

	pids, _ := os.ReadFile(cgroupFolder(cgroup) + "/cgroup.procs") // the unit may have just stopped

	return len(pids) > 0
}

// needsBootRules reports whether a unit has a protected port that no rules have closed since the host booted.
func needsBootRules(dataDir, cgroup string) bool {
	saved, caller := savedUnit(dataDir, cgroup)
	if !caller.Unit || !saved.fromEarlierBoot() {
		return false
	}

	ownsPort := slices.ContainsFunc(saved.Networks[""].bootPorts(), func(p Protected) bool { return p.Service == caller.Service })

	return ownsPort && !hasTable(tableName)
}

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

	_, caller := savedUnit(dataDir, cgroup)
	if caller.Port == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, bootProxyWait)
	defer cancel()

	for {
		sockets, err := procnet.Scan()
		listening := slices.ContainsFunc(sockets, func(s procnet.Socket) bool { return s.Address.Port() == caller.Port })

		if err != nil || listening || !retry.Sleep(ctx, bootProxyInterval) {
			return
		}
	}
}

// savedUnit returns the saved state and a unit's entry in it. Both are zero unless the unit is a caller.
func savedUnit(dataDir, cgroup string) (state, Caller) {
	dir, err := statedir.Open(dataDir)
	if err != nil {
		return state{}, Caller{}
	}

	saved, _ := readState(dir) // on error, the mode is Off
	if saved.Mode == Off {
		return state{}, Caller{}
	}

	host := saved.Networks[""]
	for _, c := range slices.Concat(host.Callers, host.Refused) {
		if c.Unit && c.Cgroup == cgroup {
			return saved, c
		}
	}

	return state{}, Caller{}
}
