package capture

import (
	"slices"
	"strings"
)

// hookCommand calls AnnounceUnit. systemd looks for the program in /usr/local/bin and /usr/bin, and ignores the unit's PATH.
const hookCommand = "meshctl capture hook"

// UnitDropIn is the systemd drop-in that every exact_unit needs. It takes effect after "systemctl daemon-reload", and the unit
// needs no restart.
const UnitDropIn = `# Written by meshd. Registers this unit's cgroup with the traffic capture rules at every start.
# The unit starts even if the command fails or is missing.
[Unit]
After=meshd-capture.service

[Service]
# Runs before the unit's own ExecStartPre= commands.
ExecCondition=-+` + hookCommand + `
# Runs after them, in case the cgroup was recreated.
ExecStartPre=-+` + hookCommand + `
`

// proxyOrdering makes systemd stop a unit before the proxy, and start it afterward.
const proxyOrdering = `
[Unit]
# Keeps the unit's calls working while it stops during a shutdown.
After=mesh-proxy.service
`

// UnitDropInFor returns UnitDropIn, and orders the unit after the proxy if that is safe. shown has the unit's HookProperties.
func UnitDropInFor(shown string) string {
	if mayPrecedeProxy(ParseUnitProperties(shown)) {
		return UnitDropIn
	}

	return UnitDropIn + proxyOrdering
}

// mayPrecedeProxy reports whether a unit could be ordered before the proxy, which starts after network.target. Ordering it after the
// proxy would then create a cycle, which systemd breaks by skipping a unit.
func mayPrecedeProxy(values map[string]string) bool {
	after, before := strings.Fields(values["After"]), strings.Fields(values["Before"])

	switch {
	case values["DefaultDependencies"] != "yes", slices.Contains(before, "mesh-proxy.service"):
		return true
	case slices.Contains(after, "network.target"), slices.Contains(after, "network-online.target"):
		return false
	}

	lateTargets := []string{"multi-user.target", "graphical.target", "shutdown.target"}

	return slices.ContainsFunc(before, func(unit string) bool { return !slices.Contains(lateTargets, unit) })
}

// UnitDropInPath returns where UnitDropIn belongs. The name sorts last, because other drop-ins may reset the lists of commands.
func UnitDropInPath(unit string) string {
	return "/etc/systemd/system/" + unit + ".d/zz-meshd.conf"
}
