//go:build linux

package setup

import (
	"path/filepath"

	"github.com/meshd/meshd/internal/observation"
)

// rawSocketsDropIn is for hosts whose other drop-ins predate the capability.
const (
	rawSocketsDropIn     = unitDir + "/" + agentUnit + ".d/raw-sockets.conf"
	rawSocketsDropInText = "# The agent completes or refuses the handshakes of connections to adopted addresses.\n" +
		"[Service]\nCapabilityBoundingSet=CAP_NET_RAW\n"
)

// grantRawSockets plans to give the agent CAP_NET_RAW if it lacks that. The restart interrupts no traffic.
func (a acceptance) grantRawSockets() error {
	if a.host.report.Connect != observation.ConnectUnprivileged {
		return nil
	}

	if err := a.dirs(filepath.Dir(rawSocketsDropIn)); err != nil {
		return err
	}

	a.update(rawSocketsDropIn, rawSocketsDropInText)
	a.reloadSystemd()
	a.steps = append(a.steps, step{text: "restart " + agentUnit, do: a.machine.run("systemctl", "try-restart", agentUnit)})
	a.notef("The agent restarts to get CAP_NET_RAW, so its observation of this host starts over.")

	return nil
}
