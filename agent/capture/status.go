package capture

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// Status is the state of capture on a host.
type Status struct {
	Mode Mode `json:"mode"`
	// Until is when the trial is rolled back.
	Until     time.Time    `json:"until,omitzero"`
	Callers   []Caller     `json:"callers,omitempty"`
	Protected []PortStatus `json:"protected,omitempty"`
	Problems  []Problem    `json:"problems,omitempty"`
	// Repairs counts the times that this agent has reloaded its table because another process changed it.
	Repairs int `json:"repairs"`
	// ReloadGaps describe the harm that a firewall reload can do while the agent runs. They are also among the Problems.
	ReloadGaps []string `json:"-"`
	// NoHold names the networks whose kernels have rejected the rules for Rules.Held.
	NoHold []string `json:"-"`
	// OpenAtBoot is a warning if protected ports were open during a recent boot. It is also among the Findings.
	OpenAtBoot string `json:"-"`
	// Findings are warnings about how the agent is run, for the local check.
	Findings []string `json:"-"`
}

// PortStatus is a protected port.
type PortStatus struct {
	Protected
	Network netns.Namespace `json:"network,omitzero"`
	// Bypasses counts the connections that bypassed the mesh since the table was created, whether or not they were rejected.
	Bypasses uint64 `json:"bypasses"`
}

func (s *Status) add(r *Rules) {
	s.Callers = append(s.Callers, r.Callers...)
	for _, p := range r.Protected {
		s.Protected = append(s.Protected, PortStatus{Protected: p, Network: r.Network})
	}
}

// show publishes the status of the rules in the kernel. mu must be held.
func (m *Manager) show() {
	s := &Status{Mode: m.state.Mode, Repairs: m.repairs}
	if left := m.state.trial(); left > 0 {
		s.Until = time.Now().Add(left)
	}
	if w := m.wanted.Load(); w != nil {
		s.Problems = slices.Clone(w.problems)
		if w.stale != "" {
			s.Problems = append(s.Problems, Problem{Text: w.stale})
		}
	}
	if m.err != nil {
		s.Problems = append(s.Problems, Problem{Text: m.err.Error()})
	}
	for _, name := range slices.Sorted(maps.Keys(m.networks)) {
		n, where := m.networks[name], "this host"
		if name != "" {
			where = "network " + name
		}
		if n.err != nil && !errors.Is(n.err, netns.ErrGone) {
			s.Problems = append(s.Problems, Problem{Text: fmt.Sprintf("cannot load the capture rules for %s: %v", where, n.err)})
		}
		if n.hooks.err != nil {
			s.Problems = append(s.Problems, Problem{Text: fmt.Sprintf("exact units are not captured for about a second after each start: %v", n.hooks.err)})
		}
		s.Problems = append(s.Problems, n.conflicts.problems(where)...)
		if n.oneWay {
			s.Problems = append(s.Problems, Problem{Harmless: true, Text: "captured UDP traffic cannot receive replies on " + where + ": the kernel does not allow this in a user namespace"})
		}
		if n.noHold {
			s.NoHold = append(s.NoHold, name)
		}
		if n.current {
			s.add(n.rules)
			s.ReloadGaps = append(s.ReloadGaps, n.reloadGaps(where)...)
		}
	}
	for _, gap := range s.ReloadGaps {
		s.Problems = append(s.Problems, Problem{Harmless: true, Text: gap})
	}
	if m.hostStandby.socket != nil && !m.hostStandby.stored {
		s.Findings = append(s.Findings, stoppedAgentGap+"; this includes restarts, because the agent is not running as a systemd service")
	}
	if warning := m.state.Exposure.warning(); warning != "" && s.Mode == On {
		s.OpenAtBoot = warning
		s.Findings = append(s.Findings, warning)
	}
	m.shown.Store(s)
	m.setLoaded(cmp.Or(m.networks[""], &network{}).rules)
	m.showStages()
}

// Status returns the current status, without Bypasses. It does not block. The result must not be modified.
func (m *Manager) Status() Status { return *m.shown.Load() }

// Count returns the Status, including the counters read from the kernel. After a start, it waits for Run's first check, because
// the status lists no callers until then.
func (m *Manager) Count(ctx context.Context) Status {
	select {
	case <-m.checked:
	case <-ctx.Done():
	}

	s, read := m.Status(), map[netns.Namespace]map[string]uint64{}
	if s.Mode == Off && hasTable(tableName) { // from a saved firewall, or the state was deleted
		s.Problems = append(slices.Clone(s.Problems), Problem{Text: "the kernel has capture rules that this agent does not manage → meshctl capture on, or meshctl capture off"})
	}
	s.Protected = slices.Clone(s.Protected)
	for i, p := range s.Protected {
		if read[p.Network] == nil { // without a table, nothing was counted
			read[p.Network], _ = netns.In(p.Network, func() (map[string]uint64, error) { return counters(ctx, tableName) })
		}
		s.Protected[i].Bypasses = read[p.Network][p.counter()]
	}
	return s
}

// Unprotected returns the services that have at least one port on which protection is not enforced.
func (s Status) Unprotected(services []source.Service) []source.Service {
	return slices.DeleteFunc(slices.Clone(services), func(service source.Service) bool {
		return !slices.ContainsFunc(service.Definition.WithDefaults().Ports, func(port catalog.DefinitionPort) bool {
			if service.Transparent != nil && port.Protocol != catalog.ProtocolUDP {
				return !service.Definition.Protect && slices.Contains(service.Transparent.OpenPorts, port.Port)
			}
			return !slices.ContainsFunc(s.Protected, func(p PortStatus) bool {
				return p.Network.Name() == service.Network.Name() && p.Port == port.Port && p.Permissive.Before(time.Now())
			})
		})
	})
}
