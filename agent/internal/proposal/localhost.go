package proposal

import (
	"slices"

	"github.com/meshd/meshd/internal/observation"
)

// needsIdentityAtLocalhost reports whether a call at a loopback address reaches a port that another application could close. Only a
// service can keep calling it then. Root's calls pass anyway.
func (h Host) needsIdentityAtLocalhost(call observation.Outbound, listeners []observation.Listener) bool {
	isRoot := call.Container == "" && call.User == "root"
	if isRoot || !call.Destination.Addr().IsLoopback() {
		return false
	}

	return slices.ContainsFunc(listeners, func(l observation.Listener) bool {
		return !l.UDP && l.Address.Port() == call.Destination.Port() && h.canCapture(l.Address) && l.Workload() != call.Workload()
	})
}
