package capture

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// Plan is a preview of the effect that capture has, or would have, on a host.
type Plan struct {
	Status
	// Assumed is set if the plan uses the default virtual ranges because none were received from a server.
	Assumed bool `json:"assumed,omitzero"`
	// Rules are the tables in nft(8) syntax.
	Rules string `json:"rules"`
	// ExcludedPorts maps each excluded port to the reason.
	ExcludedPorts map[uint16]string `json:"excluded_ports"`
	Flows         []Flow            `json:"flows"`
	// Addresses are the real addresses that are redirected for all callers, and Routed has the ones for a single service.
	Addresses []netip.AddrPort                  `json:"addresses,omitempty"`
	Routed    map[catalog.Name][]netip.AddrPort `json:"routed,omitempty"`
}

// Redirects reports whether a captured service's new connections to a real address go through the mesh.
func (p Plan) Redirects(caller catalog.Name, to netip.AddrPort) bool {
	return slices.Contains(p.Addresses, to) || slices.Contains(p.Routed[caller], to)
}

// Flow summarizes the open TCP connections between a local process and one remote address.
type Flow struct {
	Network string `json:"network,omitempty"`
	Program string `json:"program"`
	User    uint32 `json:"user"`
	// From is zero for outbound connections.
	From        netip.Addr     `json:"from,omitzero"`
	To          netip.AddrPort `json:"to"`
	Connections int            `json:"connections"`
	// Effect is what the rules do to such a connection; empty if nothing.
	Effect string `json:"effect,omitempty"`
	// Cut is set if new connections would be refused or denied.
	Cut bool `json:"cut,omitzero"`
	// Caller is the captured service that makes the connections, if any.
	Caller catalog.Name `json:"-"`
}

// Preview returns what capture would do, without changing anything. current are the rules in effect, if any.
func Preview(ctx context.Context, in Inputs, current []*Rules) (Plan, error) {
	before := map[string]*Rules{}
	for _, r := range current {
		before[r.Network.Name()] = r
	}
	d := derive(ctx, in, &facts{units: map[string]unit{}, ownAddresses: cmp.Or(before[""], &Rules{}).OwnAddresses})
	d.assignPorts(before, 0, nil)
	d.networks[""].settleDialed(before[""], "")
	plan := Plan{Status: Status{Mode: Off, Problems: d.problems}, ExcludedPorts: d.excluded}
	plan.Addresses, plan.Routed = d.Instances, in.Stages.Routed
	if err := d.networks[""].checkServers(ctx, in.Servers); err != nil {
		plan.Problems = append(plan.Problems, Problem{Text: err.Error()})
	}
	holders := procnet.Holders()
	var text strings.Builder
	for _, r := range inOrder(d.networks) {
		plan.add(r)
		fmt.Fprintf(&text, "# Network namespace of %s. Routing table %d routes %s to the loopback interface. Times are UTC.\n%s",
			cmp.Or(r.Network.Path, "the host"), routeTable, list(r.Ranges), r.Script(0))
		err := enter(r.Network, func() error {
			if err := r.checkRanges(); err != nil {
				plan.Problems = append(plan.Problems, Problem{Text: err.Error()})
			}
			flows, err := r.flows(holders)
			plan.Flows = append(plan.Flows, flows...)
			return err
		})
		if err != nil && !errors.Is(err, netns.ErrGone) {
			return plan, err
		}
	}
	plan.Rules = text.String()
	return plan, nil
}

// flows returns the flows in the calling thread's network, with the affected ones first.
func (r Rules) flows(holders map[string]procnet.Holder) ([]Flow, error) {
	connections, err := procnet.Connections()
	if err != nil {
		return nil, err
	}
	listening, err := procnet.Scan()
	if err != nil {
		return nil, fmt.Errorf("list the listening sockets: %w", err)
	}
	ends, counts := map[netip.AddrPort]bool{}, map[Flow]int{}
	for _, c := range connections {
		ends[c.Local] = true
	}
	for _, c := range connections {
		f := Flow{Network: r.Network.Name(), Program: holders[c.Inode].Name, User: c.User, To: c.Remote}
		switch {
		case !slices.ContainsFunc(listening, func(s procnet.Socket) bool { return s.Covers(c.Local) }):
			f.Caller = r.callerOf(c.User, holders[c.Inode].PID).Service
			f.Effect, f.Cut = r.outbound(c, holders[c.Inode].PID, ends[c.Remote])
		case ends[c.Remote] || slices.Contains(r.Via(), c.Remote.Addr()):
			continue // the connection is already listed from the local client's side
		case c.Local.Addr().IsLoopback() || hasSwapMark(c.Local, c.Remote):
			continue // the proxy delivered it with the caller's address, so it is listed from the proxy's side
		default:
			if f.From, f.To = c.Remote.Addr(), c.Local; !within(r.ExcludedAddresses, f.From) {
				f.Effect, f.Cut = r.protection(c.Local.Port(), Caller{})
			}
		}
		counts[f]++
	}
	flows := slices.SortedFunc(maps.Keys(counts), func(a, b Flow) int {
		return cmp.Or(cmp.Compare(b.Effect, a.Effect), cmp.Compare(a.Program, b.Program), a.To.Compare(b.To), a.From.Compare(b.From), cmp.Compare(a.User, b.User))
	})
	for i, f := range flows {
		flows[i].Connections = counts[f]
	}
	return flows, nil
}

// callerOf returns the captured caller that a process belongs to, or the zero Caller.
func (r Rules) callerOf(user uint32, pid int) Caller {
	i := slices.IndexFunc(r.Callers, func(o Caller) bool { return o.takes(user, pid) })
	if i < 0 || slices.Contains(r.ExcludedUsers, user) {
		return Caller{}
	}

	return r.Callers[i]
}

func (r Rules) outbound(c procnet.Connection, pid int, local bool) (effect string, cut bool) {
	caller := r.callerOf(c.User, pid)
	excluded, to := slices.Contains(r.ExcludedUsers, c.User), c.Remote.Addr()
	switch {
	case caller.Port != 0 && (r.virtual(to) || r.Redirects(caller, c.Remote)):
		return "captured as " + caller.Service.Short(), false
	case !local && r.leaves(caller, c.Remote):
		return "captured as " + caller.Service.Short() + ": requires an egress rule", false
	case caller.Port == 0 && !excluded && r.refuses(c, pid, local):
		return "refused: the caller's service is not captured", true
	case r.virtual(to):
		return "refused: only services can connect to a virtual address", true
	case local && r.host() && !excluded && (caller.Cgroup != "" || !slices.Contains(r.Trusted, c.User)):
		return r.protection(c.Remote.Port(), caller)
	default:
		return "", false
	}
}

// refuses reports whether a connection would be captured if its caller were not one of Refused.
func (r Rules) refuses(c procnet.Connection, pid int, local bool) bool {
	return slices.ContainsFunc(r.Refused, func(o Caller) bool {
		return o.takes(c.User, pid) && (r.Redirects(o, c.Remote) || !local && r.leaves(o, c.Remote))
	})
}

func (m Match) takes(user uint32, pid int) bool {
	return (m.User == 0 || m.User == user) &&
		(m.Cgroup == "" || proxy.Workload{Cgroups: []string{":" + m.Cgroup}}.Admits(proxy.Process{Cgroups: procnet.Cgroups(pid)}))
}

func (r Rules) protection(port uint16, caller Caller) (effect string, cut bool) {
	for _, p := range r.blocked() {
		switch {
		case p.Transport != "tcp" || p.Port != port || p.Service == caller.Service || p.Address.IsValid():
		case p.Permissive.After(time.Now()):
			return fmt.Sprintf("refused after %s: %s is protected", p.Permissive.Format(time.RFC3339), p.Service.Short()), false
		default:
			return fmt.Sprintf("refused: %s is protected", p.Service.Short()), true
		}
	}
	return "", false
}
