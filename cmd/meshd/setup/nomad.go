//go:build linux

package setup

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/credential"
)

// The Ansible role writes the same settings for Nomad, in roles/agent/tasks/nomad.yml.
const (
	// shimDir has the programs that Nomad runs instead of Consul's.
	shimDir = "/usr/lib/meshd/nomad"

	consulTokenFile = configDir + "/consul-api.token"
	nomadTokenFile  = configDir + "/nomad.token"

	agentDropIn     = unitDir + "/" + agentUnit + ".d/nomad.conf"
	agentDropInText = "# The agent opens sockets in the networks of allocations, and maintains their transparent_proxy rules.\n" +
		"[Service]\nCapabilityBoundingSet=CAP_SYS_ADMIN CAP_NET_ADMIN\nRestrictNamespaces=net\n"

	nomadDropIn     = unitDir + "/nomad.service.d/meshd.conf"
	nomadDropInText = `# Nomad needs the mesh while it restores and drains allocations. Unlike Requires=, Wants= never stops Nomad.
[Unit]
Wants=meshd-agent.service
After=meshd-agent.service mesh-proxy.service

# Nomad runs meshd's consul shim for Connect jobs.
[Service]
Environment=PATH=` + shimDir + `:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
`
	// nomadEnvironmentText follows nomadDropInText. Nomad would copy a token from its consul block into the directory of every sidecar task.
	nomadEnvironmentText = `
# Nomad's token for the Consul API. Requests without a token can only read.
Environment="CONSUL_HTTP_TOKEN_FILE=%s"
`

	// nomadFile is named to sort last, because Nomad's later files override earlier ones.
	nomadFile = "/etc/nomad.d/zz-meshd.hcl"
	nomadText = `# Written by meshd join --nomad. Run it again after you change cni_path in another file.
client {
  cni_path = "` + shimDir + `/cni:%s"
  meta {
    "connect.sidecar_image" = "localhost/meshd-idle:1"
    "connect.gateway_image" = "localhost/meshd-idle:1"
  }
}
`

	restartNomad = "Restart Nomad to apply its new settings: sudo systemctl restart nomad"
)

// These patterns capture a setting's value in HCL or JSON, outside comments.
var (
	cniPathSetting  = regexp.MustCompile(`(?m)^(?:[^#/\n]|/[^/\n])*?\bcni_path"?\s*[=:]\s*"([^"\n]+)"`)
	denylistSetting = regexp.MustCompile(`(?m)^(?:[^#/\n]|/[^/\n])*?\benv\.(?:deny|black)list"?\s*[=:]\s*"([^"\n]*)"`)
)

// prepareNomad plans everything that a Nomad client needs for Connect jobs. It doesn't restart
// Nomad, because that stops the client's tasks unless Nomad's unit has KillMode=process.
func (p *Plan) prepareNomad(ctx context.Context, h *localHost, datacenter string) error {
	m := p.machine
	if !m.exists(shimDir + "/consul") {
		return fmt.Errorf("%s/consul is missing; nothing was changed: install the package, or copy the tarball's nomad directory to %s", shimDir, filepath.Dir(shimDir))
	}
	if err := p.addNomadBlocks(h, datacenter); err != nil {
		return err
	}
	cniPath, err := m.cniPath()
	if err != nil {
		return err
	}
	if err := p.dirs(filepath.Dir(agentDropIn), filepath.Dir(nomadDropIn), filepath.Dir(nomadFile)); err != nil {
		return err
	}
	h.newDropIn = p.update(agentDropIn, agentDropInText)
	tokenText, err := p.giveNomadToken(ctx, h.config.ConsulAPI.DefaultTokenFile)
	if err != nil {
		return err
	}
	newPath := !m.exists(nomadDropIn) // an older drop-in lacks only the start order or the token, which need no restart
	unitChanged := p.update(nomadDropIn, nomadDropInText+tokenText)
	if h.newDropIn || unitChanged {
		p.reloadSystemd()
	}
	if p.update(nomadFile, fmt.Sprintf(nomadText, cniPath)) || newPath {
		p.notef(restartNomad)
	}
	return nil
}

// giveNomadToken plans to make the default token's file private to Nomad's user, and returns the lines that pass it to Nomad's unit.
// It returns none if they would break Nomad's tasks.
func (p *Plan) giveNomadToken(ctx context.Context, name string) (string, error) {
	if name == "" {
		return "", nil
	}

	path := p.machine.path(name)

	info, err := os.Stat(path)
	if err != nil { // Nomad wouldn't start
		return "", errNoConsulToken(name)
	}

	if info.Mode().Perm()&0o077 != 0 {
		p.steps = append(p.steps, step{
			text: "set the mode of " + name + " to 0600",
			do:   func(context.Context) error { return os.Chmod(path, 0o600) },
		})
	}

	// Clients run as root, but Nomad's servers usually don't.
	property, err := p.machine.Exec(ctx, "systemctl", "show", "--property=User", "nomad.service")
	if err != nil {
		return "", err
	}

	user, hasUser := strings.CutPrefix(strings.TrimSpace(property), "User=")
	isRoot := !hasUser || user == "" || user == "root"

	if !isRoot {
		if err := p.handOver(ctx, name, user, 0); err != nil {
			return "", err
		}
	}

	// The agent recognizes Nomad's process if it runs as one of these users, so Nomad can do without the token.
	if isRoot || user == "nomad" {
		if inherit, err := p.machine.tasksInheritTokenFile(ctx); inherit || err != nil {
			return "", err
		}
	}

	return fmt.Sprintf(nomadEnvironmentText, name), nil
}

// tasksInheritTokenFile reports whether Nomad is known to pass CONSUL_HTTP_TOKEN_FILE on to exec and raw_exec tasks. Their Consul clients
// would prefer that file to their own token, and fail to read it. The setup doesn't write env.denylist, which would override the operator's.
func (m Machine) tasksInheritTokenFile(ctx context.Context) (bool, error) {
	limited, cancel := context.WithTimeout(ctx, versionTimeout)
	defer cancel()

	output, _ := m.Exec(limited, "nomad", "--version") // it may be missing, or have another name

	version := versionPattern.FindString(output)
	if version == "" {
		return false, nil
	}

	denylist, isSet, err := m.nomadSetting(denylistSetting)
	if isSet {
		return !slices.Contains(strings.Split(denylist, ","), "CONSUL_HTTP_TOKEN_FILE"), err
	}

	return slices.Compare(parseVersion(version), parseVersion("1.9.4")) < 0, err // that release added it to the default list
}

func errNoConsulToken(name string) error {
	return fmt.Errorf("%s is missing; nothing was changed: save the API token for Nomad's Consul requests there, with mode 0600; "+
		"see https://github.com/meshd/meshd/blob/main/docs/reference/nomad-connect.md#set-up-a-client", name)
}

// update plans to write a file, unless it is current or somebody else's. It reports whether the file will change.
func (p *Plan) update(name, text string) bool {
	if sumOf(p.machine.path(name)) == sum([]byte(text)) {
		return false
	}
	if p.machine.exists(name) && !p.wrote(name) {
		p.notef("Keeping %s, because it was edited or written by something else.", name)
		return false
	}
	p.file(name, []byte(text), 0o644, "")
	return true
}

// addNomadBlocks adds the blocks for Connect jobs that agent.hcl lacks. It never edits a file that the user wrote.
func (p *Plan) addNomadBlocks(h *localHost, datacenter string) error {
	if err := checkDatacenter(h, datacenter); err != nil {
		return err
	}

	m, blocks := p.machine, ""
	if h.config.Containers == nil {
		blocks += "containers {}\n"
	}
	if h.config.Nomad == nil && m.exists(nomadTokenFile) {
		blocks += fmt.Sprintf("nomad { token_file = %q }\n", nomadTokenFile)
	} else if h.config.Nomad == nil {
		blocks += "nomad {}\n"
	}
	if h.config.ConsulAPI == nil {
		blocks += consulAPIBlock(datacenter)
		if h.config.DNS == nil {
			blocks += "dns {\n  addresses = [\"127.0.0.1:7453\", \"127.0.0.1:8600\"]\n  consul {}\n}\n"
		}
	}
	if blocks == "" {
		return nil
	}
	if h.text == "" {
		text, err := credential.ReadFile(m.path(agentFile))
		if err != nil || !p.wrote(agentFile) {
			return fmt.Errorf("%s lacks settings for Nomad, and meshd join doesn't edit a file that it didn't write; nothing was changed: add these lines, and restart the agent:\n%s", agentFile, blocks)
		}
		h.text = string(text)
	}
	h.text += blocks
	return manifest.DecodeConfig(agentFile, []byte(blocks), &h.config)
}

// checkDatacenter rejects a name that is invalid, or that an existing consul_api block doesn't have.
func checkDatacenter(h *localHost, name string) error {
	var problems catalog.Problems

	problems.Zone("--datacenter", name)
	if err := problems.Err(); err != nil || h.config.ConsulAPI == nil {
		return err
	}

	return mismatch(agentFile, []setting{{"consul_api.datacenter", name, h.config.ConsulAPI.Datacenter}})
}

func consulAPIBlock(datacenter string) string {
	if datacenter == "" {
		return fmt.Sprintf("consul_api { default_token_file = %q }\n", consulTokenFile)
	}

	return fmt.Sprintf("consul_api {\n  datacenter         = %q\n  default_token_file = %q\n}\n", datacenter, consulTokenFile)
}

// cniPath returns the cni_path in Nomad's own configuration files, or its default.
func (m Machine) cniPath() (string, error) {
	path, _, err := m.nomadSetting(cniPathSetting)

	return cmp.Or(path, "/opt/cni/bin:/usr/libexec/cni"), err
}

// nomadSetting returns the value that a pattern captures in the last of Nomad's own configuration files that it matches.
func (m Machine) nomadSetting(setting *regexp.Regexp) (value string, isSet bool, err error) {
	dir := filepath.Dir(nomadFile)
	names, err := m.list(dir)
	for _, name := range names {
		if ext := filepath.Ext(name); ext != ".hcl" && ext != ".json" || name == filepath.Base(nomadFile) {
			continue
		}
		text, err := credential.ReadFile(m.path(filepath.Join(dir, name)))
		if err != nil {
			return "", false, fmt.Errorf("read Nomad's configuration: %w", err)
		}
		if match := setting.FindSubmatch(text); match != nil {
			value, isSet = string(match[1]), true
		}
	}
	return value, isSet, err
}
