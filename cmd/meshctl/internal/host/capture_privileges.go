package host

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/system"
)

const (
	agentUnit   = "meshd-agent.service"
	captureUnit = "meshd-capture.service"

	// The Ansible role installs the same file, so neither one undoes the other's work.
	captureDropIn     = "/etc/systemd/system/" + agentUnit + ".d/capture.conf"
	captureDropInText = "# Allows the agent to maintain the rules from `meshctl capture on`, and loads them at boot before\n" + `# the network starts. Copy this file to /etc/systemd/system/meshd-agent.service.d/.
[Unit]
Wants=meshd-capture.service

[Service]
# CAP_NET_RAW lets it complete or refuse the handshakes of connections to adopted addresses.
CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW
`

	capNetAdmin = 12 // its bit in a capability set: see capabilities(7)
)

// needsDropIn reports whether the agent is the systemd unit, and must restart with captureDropIn before capture can be
// turned on. If there is another obstacle, it returns false, so that the agent names the obstacle and the host stays as it is.
func (c *capturer) needsDropIn(ctx context.Context) bool {
	if runtime.GOOS != "linux" || os.Geteuid() != 0 {
		return false
	}

	status, err := c.host.Status(ctx)
	if err != nil || status.TrustDomain == "" || status.ProxyProgram != "" {
		return false
	}

	pid, err := socketOwner(ctx, c.host.Socket)
	if err != nil {
		return false
	}

	// If either one can't be read, it is empty, and nothing is installed.
	unit, _ := exec.CommandContext(ctx, "systemctl", "show", "--property=MainPID,Wants", agentUnit).Output()
	process, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))

	return agentProcess{pid: pid, unit: string(unit), status: string(process), capturing: status.Capture != nil}.needsDropIn()
}

func socketOwner(ctx context.Context, socket string) (pid int, err error) {
	conn, err := system.Dial(ctx, socket)
	if err != nil {
		return 0, err
	}
	defer conn.Close() //nolint:errcheck // nothing was sent

	peer, err := system.PeerOf(conn)

	return peer.PID, err
}

// An agentProcess is the process that serves the agent's socket.
type agentProcess struct {
	pid       int
	unit      string // what systemctl shows about agentUnit
	status    string // the text of /proc/PID/status
	capturing bool
}

func (p agentProcess) needsDropIn() bool {
	capabilities, err := strconv.ParseUint(valueAfter(p.status, "CapEff:"), 16, 64)
	if err != nil || valueAfter(p.unit, "MainPID=") != strconv.Itoa(p.pid) {
		return false
	}

	// A Nomad client has the capability, but doesn't load the rules at boot.
	loadsAtBoot := slices.Contains(strings.Fields(valueAfter(p.unit, "Wants=")), captureUnit)

	return capabilities&(1<<capNetAdmin) == 0 || !loadsAtBoot && !p.capturing
}

// valueAfter returns the rest of the first line that starts with prefix, or "".
func valueAfter(text, prefix string) string {
	for line := range strings.Lines(text) {
		if value, ok := strings.CutPrefix(line, prefix); ok {
			return strings.TrimSpace(value)
		}
	}

	return ""
}

// dropInChanges describes what installDropIn does.
func dropInChanges() []cli.Change {
	return []cli.Change{
		{Kind: "drop-in", Name: captureDropIn, Change: "installed", Detail: "it lets the agent manage network rules"},
		{Kind: "unit", Name: agentUnit, Change: "restarted"},
	}
}

// installDropIn restarts the agent with captureDropIn. It keeps an existing file, which an operator may have edited.
func (c *capturer) installDropIn(ctx context.Context) error {
	if _, err := c.config(); err != nil {
		return fmt.Errorf("the agent must restart before it can capture traffic, but it would fail to start: %w", err)
	}

	if _, err := os.Stat(captureDropIn); errors.Is(err, fs.ErrNotExist) {
		if err := writeUnitDropIn(captureDropIn, captureDropInText); err != nil {
			return fmt.Errorf("install the agent's drop-in: %w", err)
		}
	}

	if err := systemctl(ctx, "daemon-reload"); err != nil {
		return fmt.Errorf("reload systemd: %w", err)
	}

	// If either one can't be read, it is empty, and the restart goes ahead.
	unit, _ := exec.CommandContext(ctx, "systemctl", "show", "--property=CapabilityBoundingSet,AmbientCapabilities,User", agentUnit).Output()
	systemd, _ := os.ReadFile("/proc/1/status")

	if err := checkGrant(string(unit), string(systemd)); err != nil {
		return fmt.Errorf("the agent can't get CAP_NET_ADMIN, so it was not restarted: %w", err)
	}

	c.app.Note("restarting the agent with %s, which lets it manage network rules", captureDropIn)

	if err := systemctl(ctx, "restart", agentUnit); err != nil {
		return fmt.Errorf("restart the agent: %w", err)
	}

	return nil
}

// checkGrant returns an error if a restart wouldn't give the agent CAP_NET_ADMIN. Otherwise, every retry would restart it
// again. It takes the unit's properties and the text of systemd's /proc/PID/status.
func checkGrant(unit, systemd string) error {
	if available, err := strconv.ParseUint(valueAfter(systemd, "CapBnd:"), 16, 64); err == nil && available&(1<<capNetAdmin) == 0 {
		return errors.New("this host is a container that lacks the capability")
	}

	grants := func(property string) bool { return strings.Contains(valueAfter(unit, property), "cap_net_admin") }
	isRoot := slices.Contains([]string{"", "0", "root"}, valueAfter(unit, "User="))

	switch {
	case unit != "" && !grants("CapabilityBoundingSet="):
		return fmt.Errorf("a file in %s leaves it out of CapabilityBoundingSet", filepath.Dir(captureDropIn))
	case !isRoot && !grants("AmbientCapabilities="):
		return errors.New("its unit doesn't run as root, and AmbientCapabilities doesn't list the capability")
	}

	return nil
}

func systemctl(ctx context.Context, args ...string) error {
	if out, err := exec.CommandContext(ctx, "systemctl", args...).CombinedOutput(); err != nil { //nolint:gosec // callers pass constants
		return fmt.Errorf("%w: %s", err, strings.TrimSpace(string(out)))
	}

	return nil
}
