package capture

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/internal/retry"
)

const (
	// restoreTimeout is how long Restore keeps trying. It is below the TimeoutStartSec of meshd-capture.service.
	restoreTimeout = 4 * time.Minute
	// exposureLife is how long a bootExposure is reported.
	exposureLife = 24 * time.Hour
)

// bootExposure records the protected ports that were reachable before any rules were loaded in this boot.
type bootExposure struct {
	Ports []Protected `json:"ports"`
	// Uptime is when they were found open.
	Uptime time.Duration `json:"uptime"`
}

// warning describes a recent exposure, or returns "".
func (e bootExposure) warning() string {
	if len(e.Ports) == 0 || uptime() > e.Uptime+exposureLife {
		return ""
	}

	var ports []string
	for _, p := range e.Ports {
		ports = append(ports, fmt.Sprintf("%d/%s (%s)", p.Port, p.Transport, p.Service.Short()))
	}

	return fmt.Sprintf("protected ports were open during the last boot, which had no capture rules for its first %s: %s; "+
		"see the log of meshd-capture.service, and set workload.exact_unit to make a service wait for the rules",
		e.Uptime.Round(time.Second), strings.Join(ports, ", "))
}

// Restore loads the host's last rules, if they were confirmed, starting with the boot rules. It needs only the loopback
// interface. The caller must hold the agent's lock, so that a slow Restore can't replace newer rules.
func Restore(ctx context.Context, dir statedir.Dir) (Mode, error) {
	ctx, cancel := context.WithTimeout(ctx, restoreTimeout)
	defer cancel()

	s, err := readState(dir)
	if err != nil {
		return Off, err
	}
	if s.Mode != On { // a firewall may have saved our table with its own
		return Off, s.undo(dir)
	}

	markRestored(dir)

	var bootErr error
	if s.fromEarlierBoot() || !hasTable(tableName) { // a table from a saved firewall may lack some ports
		bootErr = s.closePorts()
	}

	if len(s.Exposure.Ports) > 0 {
		_ = s.write(dir) // the rules matter more than the report
	}

	if err := restoreFullRules(ctx, dir, s.Networks[""]); err != nil {
		return On, errors.Join(err, bootErr)
	}

	return On, nil
}

// restoreFullRules adapts saved rules to the host, and loads them. It retries for as long as nft is only slow.
func restoreFullRules(ctx context.Context, dir statedir.Dir, rules *Rules) error {
	var f facts
	f.refresh()

	if !f.hasIPv6(rules.Network) {
		rules.Ranges = rules.Ranges[:1]
	}

	rules.Closed = slices.DeleteFunc(rules.Closed, func(port uint16) bool { return slices.Contains(f.ssh, port) })
	isSSH := func(p Protected) bool { return slices.Contains(f.ssh, p.Port) }
	rules.Protected = slices.DeleteFunc(rules.Protected, isSSH)
	rules.Guarded = slices.DeleteFunc(rules.Guarded, isSSH)

	host := &network{rules: rules, hooks: unitHooks{keyPath: dir.Path(unitKeyFile)}}

	for {
		rules.dropUnsupportedCgroups(ctx)

		_, err := host.keep(ctx, rules, 0)
		if !IsTransient(err) || !retry.Sleep(ctx, retryInterval) {
			return err
		}
	}
}

// finishBoot loads the boot rules if Restore hasn't. It acts only in the first agent after a boot.
func (m *Manager) finishBoot(ctx context.Context) {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.state.Mode != On {
		return
	}

	if m.state.fromEarlierBoot() {
		if !hasTable(tableName) {
			_ = m.state.closePorts() // loading the full rules comes next, and reports the cause
		}

		m.err = m.state.write(m.agent.Dir)
		m.show()
	}

	if warning := m.state.Exposure.warning(); warning != "" {
		m.agent.Log.WarnContext(ctx, "the capture rules were loaded late", slog.String("detail", warning))
	}
}

// closePorts loads the boot rules, and sets Exposure if they came too late.
func (s *state) closePorts() error {
	rules := s.Networks[""]

	ports := rules.bootPorts()
	if len(ports) == 0 {
		return nil
	}

	first := s.fromEarlierBoot() && !hasTable(tableName)
	err := rules.loadBootRules(ports)

	if first && networkIsUp() {
		s.Exposure = bootExposure{Ports: listeningPorts(ports), Uptime: uptime()}
	}

	return err
}

// bootPorts returns the ports that the boot rules close. sshd may have moved to a protected port since the rules were saved.
func (r Rules) bootPorts() []Protected {
	ssh := configuredSSHPorts()

	return slices.DeleteFunc(r.blocked(), func(p Protected) bool {
		return slices.Contains(ssh, p.Port) || p.Permissive.After(time.Now())
	})
}

// networkIsUp reports whether other machines may be able to reach this one.
func networkIsUp() bool {
	links, err := net.Interfaces()

	return err != nil || slices.ContainsFunc(links, func(link net.Interface) bool {
		return link.Flags&(net.FlagUp|net.FlagLoopback) == net.FlagUp
	})
}

// listeningPorts returns the ports that have a socket on an address other than loopback.
func listeningPorts(ports []Protected) []Protected {
	sockets := map[string][]procnet.Socket{}
	sockets["tcp"], _ = procnet.Scan() // a failed scan is no evidence of an open port
	sockets["udp"], _ = procnet.ScanUDP()

	return slices.DeleteFunc(slices.Clone(ports), func(p Protected) bool {
		return !slices.ContainsFunc(sockets[p.Transport], func(s procnet.Socket) bool {
			if p.Address.IsValid() {
				return s.Address == netip.AddrPortFrom(p.Address, p.Port)
			}

			return s.Address.Port() == p.Port && !s.Address.Addr().IsLoopback()
		})
	})
}
