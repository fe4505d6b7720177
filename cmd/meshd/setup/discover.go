//go:build linux

package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/observation"
)

// The Ansible role grants the same privileges, with capture.conf and containers.conf.
const (
	discoverDropIn     = unitDir + "/" + agentUnit + ".d/discover.conf"
	discoverDropInText = "# The agent observes and captures connections. The capture rules are loaded before the network starts.\n" +
		"[Unit]\nWants=" + captureUnit + "\n\n[Service]\nCapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW\n"
	containerPrivileges = "# It also opens sockets in the networks of containers.\n" +
		"CapabilityBoundingSet=CAP_SYS_ADMIN\nRestrictNamespaces=net\n"
)

// prepareDiscovery plans everything that observation and traffic capture need, so that accepting services needs no restart.
func (p *Plan) prepareDiscovery(ctx context.Context, h *localHost) error {
	m := p.machine
	if !slices.ContainsFunc([]string{"/usr/sbin/nft", "/sbin/nft", "/usr/bin/nft", "/usr/local/sbin/nft"}, m.exists) {
		return errors.New("discovery requires the nft program, which is missing; nothing was changed: install the nftables package")
	}

	var settings []string
	if !h.config.Discover {
		settings = append(settings, "discover = true\n")
	}

	hasEngine := slices.ContainsFunc([]string{"/var/run/docker.sock", "/run/podman/podman.sock"}, m.exists)
	if h.config.Containers == nil && hasEngine {
		settings = append(settings, "containers {}\n")
	}

	if err := p.addSettings(h, settings); err != nil {
		return err
	}
	if err := p.dirs(filepath.Dir(discoverDropIn)); err != nil {
		return err
	}

	privileges := discoverDropInText
	if h.config.Containers != nil || hasEngine {
		privileges += containerPrivileges
	}
	changed := p.update(discoverDropIn, privileges)

	// The files are also current if an earlier run was interrupted before it restarted the agent.
	_, notWorking := m.observations(ctx, h.config)
	h.discover = true
	h.newDropIn = h.newDropIn || changed || len(settings) > 0 || notWorking != nil
	return nil
}

// addSettings plans to append lines to agent.hcl. If the file is the user's, an undo removes only those lines.
func (p *Plan) addSettings(h *localHost, lines []string) error {
	m := p.machine
	if len(lines) == 0 {
		return nil
	}

	data, err := manifest.ReadConfigFile(m.path(agentFile))
	missing := errors.Is(err, fs.ErrNotExist)
	if err != nil && !missing {
		return err
	}

	before := cmp.Or(h.text, string(data))
	if h.text != "" || missing || p.wrote(agentFile) {
		h.text = before + strings.Join(lines, "")
		return nil
	}

	if strings.HasPrefix(before, "# Ansible") {
		p.notef("Warning: Ansible manages %s, and its next run removes the discovery settings unless the role's variables include them.", agentFile)
	}

	added := "\n# Added for discovery.\n" + strings.Join(lines, "")
	if err := manifest.DecodeConfig(agentFile, []byte(before+added), new(agent.Config)); err != nil {
		return fmt.Errorf("cannot add the discovery settings to %s; nothing was changed: remove the conflicting line: %w", agentFile, err)
	}

	p.ensure(entry{Kind: kindSettings, Name: added}, false, "add the discovery settings to "+agentFile, func(context.Context) error {
		return m.editAgentFile(func(text string) string { return text + added })
	})
	return nil
}

// editAgentFile changes the text of agent.hcl, and keeps its owner, its mode and any symbolic link to it.
func (m Machine) editAgentFile(edit func(string) string) error {
	path, err := filepath.EvalSymlinks(m.path(agentFile))
	if err != nil {
		return err
	}

	info, statErr := os.Stat(path)
	data, readErr := manifest.ReadConfigFile(m.path(agentFile))
	if err := cmp.Or(statErr, readErr); err != nil {
		return err
	}

	return m.write(strings.TrimPrefix(path, m.Root), []byte(edit(string(data))), info.Mode().Perm(), ownerOf(info))
}

// removeSettings returns the step that undoes addSettings.
func (u *undo) removeSettings(e entry) step {
	m := u.machine
	data, err := manifest.ReadConfigFile(m.path(agentFile))
	if err != nil || !strings.Contains(string(data), e.Name) {
		u.notef("Keeping any discovery settings in %s, because they have changed since they were written.", agentFile)
		return step{}
	}

	return step{text: "remove the discovery settings from " + agentFile, do: func(context.Context) error {
		return m.editAgentFile(func(text string) string {
			before, after, _ := strings.Cut(text, e.Name)
			if after != "" && !strings.HasSuffix(before, "\n") {
				before += "\n"
			}
			return before + after
		})
	}}
}

// stopDiscovery plans to restart an agent that was running before the setup, and therefore outlives the undo.
func (u *undo) stopDiscovery() {
	if u.role != Host || u.journal.find(kindFile, discoverDropIn) == nil || u.journal.find(kindStarted, agentUnit) != nil {
		return
	}
	if u.journal.find(kindNode, agentUnit) == nil {
		u.steps = append(u.steps, step{text: "restart " + agentUnit, do: u.machine.run("systemctl", "try-restart", agentUnit)})
	}
}

func (m Machine) discoveryReport(ctx context.Context, config agent.Config) (observation.Report, error) {
	var report observation.Report
	err := m.callAgent(ctx, config, http.MethodGet, "/v1/discovery", &report)
	return report, err
}

// observations returns the agent's report, or an error unless discovery works and traffic capture would survive a reboot.
func (m Machine) observations(ctx context.Context, config agent.Config) (observation.Report, error) {
	report, err := m.discoveryReport(ctx, config)
	if err != nil {
		return report, err
	}
	if !report.Discovering {
		return report, errors.New(cmp.Or(report.Error, "discovery is off"))
	}

	state, err := m.unit(ctx, captureUnit)
	if err == nil && !state.running {
		err = errors.New(captureUnit + " is not active")
	}
	return report, err
}

// awaitDiscovery waits until the agent observes connections.
func (m Machine) awaitDiscovery(ctx context.Context, config agent.Config, r *Result) error {
	err := m.await(ctx, "discovery", func(ctx context.Context) error {
		_, err := m.observations(ctx, config)
		return err
	})
	if err != nil {
		return err
	}

	r.notef("Discovery is on. It reports this host's listeners and connections, but never payloads or command lines.")
	r.notef("After every scheduled job has run once, review the proposed services on a server: sudo meshctl adopt --all --to seen")
	return nil
}

func (p *Plan) reloadSystemd() {
	p.steps = append(p.steps, step{text: "reload systemd", do: p.machine.run("systemctl", "daemon-reload")})
}
