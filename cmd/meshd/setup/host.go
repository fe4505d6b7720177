//go:build linux

package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"slices"
	"strconv"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/meshpb"
)

const proxyLogDir = "/var/log/mesh-proxy"

// HostOptions configure a host. An empty field keeps the value in an existing agent.hcl, or else the default.
type HostOptions struct {
	NodeName  string
	Advertise string
	Zone      string
	// Nomad also prepares the machine's Nomad client for Connect jobs.
	Nomad bool
	// Datacenter is consul_api.datacenter. It requires Nomad.
	Datacenter string
	// Discover also turns on observation, and grants the agent the privileges for traffic capture.
	Discover bool
}

// localHost is the host that a plan sets up.
type localHost struct {
	config agent.Config
	// text is the agent.hcl to write, or empty if there is nothing to write.
	text string
	// newDropIn is set if the plan changes the agent's unit.
	newDropIn bool
	// discover is set if the plan turns on discovery.
	discover bool
	// identity is nil until the host has joined.
	identity *join.Identity
	// status is nil unless the agent is responding.
	status *localapi.Status
	// token is nil if there is none. newToken is its text, if the token file has to be written.
	token    *ca.JoinToken
	newToken ca.Secret
}

func (h localHost) connected() bool { return h.status != nil && h.status.Server.Server != "" }

// readHost inspects the host on this machine. found reports whether it has a configuration file.
func (m Machine) readHost(ctx context.Context) (h localHost, found bool, err error) {
	if h.config, found, err = m.readAgent(); err != nil {
		return h, found, err
	}
	if status, err := m.agentStatus(ctx, h.config); err == nil {
		h.status = &status
	}
	if names, err := m.list(h.config.DataDir); len(names) == 0 { // statedir.Open would create it
		return h, found, err
	}
	dir, err := statedir.Open(m.path(h.config.DataDir))
	if err == nil {
		h.identity, err = join.Load(dir)
	}
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, statedir.ErrCorrupt) {
		err = nil
	}
	return h, found, err
}

// Join plans to make this machine a host. token returns the join token, or the zero value if the user supplied none. Its
// argument reports whether a token is required.
func (m Machine) Join(ctx context.Context, o HostOptions, token func(required bool) (ca.Secret, error)) (*Plan, error) {
	p, err := m.newInstall(Host)
	if err != nil {
		return nil, err
	}
	h, err := p.configureHost(ctx, o)
	if err != nil {
		return nil, err
	}
	if err := p.chooseToken(&h, token); err != nil {
		return nil, err
	}
	if o.Nomad {
		if err := p.prepareNomad(ctx, &h, o.Datacenter); err != nil {
			return nil, err
		}
	}
	if o.Discover {
		if err := p.prepareDiscovery(ctx, &h); err != nil {
			return nil, err
		}
	}
	first := !p.journal.has(Host) && h.identity == nil
	if err := p.installHost(ctx, h); err != nil {
		return nil, err
	}
	if h.token != nil && h.identity == nil {
		err := m.reach(ctx, h.config.Servers, h.token.Servers, join.DefaultPort, ca.PinnedConfig(h.token.Roots, meshpb.ServerName, []string{"h2"}), func(address string, err error) error {
			return fmt.Errorf("the server at %s does not match the join token: %w; check this machine's clock, or create a new token", address, err)
		})
		if err != nil {
			return nil, fmt.Errorf("%w; nothing was changed", err)
		}
	}
	p.finish = func(ctx context.Context, r *Result) error {
		err := m.awaitHost(ctx, h, r)
		if _, final := errors.AsType[finalError](err); final && first {
			return m.abandonJoin(ctx, err)
		}
		if err == nil && h.discover {
			return m.awaitDiscovery(ctx, h.config, r)
		}
		return err
	}
	return p, nil
}

// configureHost returns the existing configuration if it agrees with the options, or else a new one.
func (p *Plan) configureHost(ctx context.Context, o HostOptions) (localHost, error) {
	h, found, err := p.machine.readHost(ctx)
	if err != nil {
		return h, err
	}
	settings := []setting{{"node_name", o.NodeName, h.config.NodeName}, {"advertise", o.Advertise, h.config.Advertise}, {"zone", o.Zone, h.config.Zone}}
	err = mismatch(agentFile, settings)
	switch {
	case h.identity != nil && h.identity.Node != cmp.Or(o.NodeName, h.config.NodeName):
		return h, fmt.Errorf("this machine has already joined the mesh %s as node %s; nothing was changed: to join under another name, first run meshd join --undo",
			h.identity.TrustDomain, h.identity.Node)
	case h.identity != nil, found && (err == nil || !p.wrote(agentFile)):
		return h, err
	}
	// The name is always written, so that the host keeps it if its hostname changes.
	for i, s := range settings {
		settings[i].want = cmp.Or(s.want, s.have)
	}
	h.text = "# Written by meshd join.\n" + assignments(settings)
	var config agent.Config
	err = manifest.DecodeConfig(agentFile, []byte(h.text), &config)
	h.config = p.machine.withDefaults(config)
	return h, err
}

// chooseToken reads and checks the join token, and decides whether the agent needs it.
func (p *Plan) chooseToken(h *localHost, read func(required bool) (ca.Secret, error)) error {
	file := h.config.Join.TokenFile
	saved, _ := credential.ReadFile(p.machine.path(file)) // there is usually none
	required := h.identity == nil && h.config.Join.Rule == "" && len(saved) == 0
	given, err := read(required)
	if err != nil {
		return err
	}
	text := credential.Clean(given.Reveal())
	if text == "" && h.identity == nil {
		text = credential.Clean(saved)
	}
	if text == "" && required {
		return errors.New("no join token: paste the whole line that meshd init printed, or pipe the output of meshctl token join to this command")
	}
	if text == "" {
		return nil
	}
	token, err := ca.ParseJoinToken(text)
	if err != nil {
		return err
	}
	if h.identity != nil && !p.sameMesh(*h, token) {
		return fmt.Errorf("this machine has already joined the mesh %s, and the join token is for another mesh; nothing was changed: to move the machine, first run meshd join --undo",
			h.identity.TrustDomain)
	}
	// A host that can't connect may have expired or been deleted. The agent uses the token only if it needs to.
	if h.token = &token; !h.connected() && text != credential.Clean(saved) {
		h.newToken = ca.NewSecret([]byte(text + "\n"))
	}
	return nil
}

// sameMesh reports whether the token is for the mesh that the host has joined, whose roots may have been rotated since.
func (p *Plan) sameMesh(h localHost, token ca.JoinToken) bool {
	joined := p.journal.find(kindNode, agentUnit)
	return token.Roots == h.identity.Bundle.Hash(h.identity.TrustDomain) || joined != nil && joined.Sum == token.Roots.String() ||
		h.connected() && slices.Contains(token.Servers, h.status.Server.Server)
}

// installHost plans everything that a host needs.
func (p *Plan) installHost(ctx context.Context, h localHost) error {
	if h.config.Proxy.Supervise || h.config.Proxy.Program == "envoy" {
		return fmt.Errorf("this machine is configured differently: the proxy block in %s does not use %s; nothing was changed: start the agent with systemctl instead", agentFile, proxyUnit)
	}
	if err := errors.Join(p.user(ctx, agent.DefaultProxyUser, agent.DefaultGroup, agent.DefaultProxyState), p.dirs(configDir, agent.DefaultServicesDir, stateDir)); err != nil {
		return err
	}
	p.warnOfVersions(ctx)
	names := []string{proxyUnit, agentUnit, drainUnit}
	if h.discover {
		names = append(names, captureUnit)
	}
	units, err := p.units(ctx, names...)
	if err != nil {
		return err
	}
	if h.status != nil && !units[agentUnit].running {
		return errors.New("an agent is already running outside systemd: stop it and its proxy first")
	}
	if port := strconv.Itoa(int(h.config.Proxy.MeshPort)); !units[agentUnit].running && !units[proxyUnit].running {
		if err := p.machine.Network.Free(ctx, net.JoinHostPort(h.config.Proxy.MeshAddress, port)); err != nil {
			return fmt.Errorf("the proxy needs port %s: %w; stop the process that is using it", port, err)
		}
	}
	if h.text != "" {
		p.file(agentFile, []byte(h.text), 0o644, "")
	}
	if !h.newToken.IsZero() {
		p.file(h.config.Join.TokenFile, h.newToken.Reveal(), 0o600, "")
	}
	if h.identity == nil {
		if err := p.state(agent.DefaultDataDir, agent.DefaultProxyState, proxyLogDir); err != nil {
			return err
		}
		node := entry{Kind: kindNode, Name: agentUnit}
		if h.token != nil {
			node.Sum = h.token.Roots.String()
		}
		p.steps = append(p.steps, step{creates: &node})
	}
	if !units[agentUnit].running && !units[drainUnit].running {
		p.claim(entry{Kind: kindStarted, Name: drainUnit})
	}
	if h.discover && !units[captureUnit].running {
		p.claim(entry{Kind: kindStarted, Name: captureUnit})
	}
	if h.discover && h.newDropIn {
		p.reloadSystemd()
	}
	p.start(proxyUnit, units[proxyUnit], false)
	p.start(agentUnit, units[agentUnit], h.text != "" || h.newDropIn || !h.newToken.IsZero())
	return nil
}

// awaitHost waits until the agent is connected to a server and has configured the proxy.
func (m Machine) awaitHost(ctx context.Context, h localHost, r *Result) error {
	return m.await(ctx, "the agent", func(ctx context.Context) error {
		status, err := m.agentStatus(ctx, h.config)
		switch {
		case err != nil:
			return cmp.Or(m.stopped(ctx, agentUnit), err)
		case status.NotStarted() != "":
			return cmp.Or(m.stopped(ctx, proxyUnit), errors.New(status.NotStarted()))
		case status.Server.Server == "" || status.NodeRecord == nil:
			return fmt.Errorf("it is not connected to a server: %s", cmp.Or(status.Server.Error, "see meshctl check"))
		}
		r.notef("Node %s is connected to the mesh %s, and may run %s.", status.Node, status.TrustDomain, ServiceList(status.NodeRecord.Services))
		if len(status.NodeRecord.Services) == 0 && !h.discover {
			r.notef("To allow a service, run this on a server: %s", shell.Command("sudo meshctl nodes allow %s SERVICE", status.Node))
		}
		return nil
	})
}

// abandonJoin undoes a first attempt to join that the servers rejected, and returns the reason. Only the servers know whether a
// token is still valid, so planning can't detect this.
func (m Machine) abandonJoin(ctx context.Context, reason error) error {
	if h, _, err := m.readHost(ctx); err != nil || h.identity != nil {
		return reason
	}
	undo, err := m.Undo(ctx, Host, false)
	if err == nil {
		_, err = undo.Apply(ctx)
	}
	if err != nil {
		return errors.Join(reason, fmt.Errorf("undo the changes: %w", err))
	}
	return fmt.Errorf("%w; all changes were undone", reason)
}
