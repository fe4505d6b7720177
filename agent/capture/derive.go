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

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// Inputs is the agent state from which the capture rules are derived.
type Inputs struct {
	Config   Config
	Services *source.Snapshot
	// Ranges are the virtual address ranges. They are zero until received from a server.
	Ranges catalog.VirtualRanges
	// Instances are the instance addresses that are listed in their nodes' records.
	Instances []netip.AddrPort
	// Node is this host's node name.
	Node string
	// Stages adds addresses, and closes ports.
	Stages Stages
	// Allows reports whether the intentions allow every call from a service to a named port of a local one. It may be nil.
	Allows func(caller, service catalog.Name, port string) bool
	// Servers are the agent's server addresses, as host:port.
	Servers []string
	// Ports and Users are the ports and users of the mesh's own processes.
	Ports []uint16
	Users []uint32
}

// Problem explains why a service is not captured or not protected.
type Problem struct {
	// Service is zero if the problem concerns the host.
	Service catalog.Name `json:"service,omitzero"`
	Text    string       `json:"text"`
	// Harmless is set if there is no sign that the operator intended anything else.
	Harmless bool `json:"harmless,omitzero"`
}

// errNoWorkload has an exception for a cluster's bus or controller port. Giving it the user of the main service would
// make both fail.
var errNoWorkload = errors.New(`its definition does not identify its processes: add workload { user = "…" }, ` +
	"unless it only receives calls or is a second port of another service's process")

// derivation computes the rules for all networks. Their callers have no ports until assignPorts is called.
type derivation struct {
	Inputs
	facts    *facts
	excluded map[uint16]string // reason for exclusion, by port
	networks map[string]*Rules
	// transparent has the networks that belong to Allocations instead. Their callers have ports.
	transparent map[string]*Rules
	problems    []Problem
	// unprotected maps port numbers to the indexes in Services of the services without protect.
	unprotected map[uint16][]int
	// unmatched has the users of the callers whose cgroups the rules can't match, by network.
	unmatched map[string][]Caller
}

func derive(ctx context.Context, in Inputs, f *facts) *derivation {
	f.refresh()
	d := &derivation{Inputs: in, facts: f, networks: map[string]*Rules{}, excluded: excludedPorts(in, f.ssh)}
	d.unmatched = map[string][]Caller{}
	d.addEnforced()
	bypassing := d.excludeInstances()
	host := d.network(netns.Namespace{})
	host.SSH, host.Trusted = f.ssh, append([]uint32{0}, in.Users...)
	for _, name := range in.Config.ExcludeUsers {
		if uid, err := f.userID(name); err != nil {
			d.problem(catalog.Name{}, "capture.exclude_users: %v", err)
		} else {
			host.ExcludedUsers = append(host.ExcludedUsers, uid)
		}
	}
	d.refreshUnits(ctx)
	d.unprotected = unprotectedByPort(in.Services.Services)
	for _, s := range in.Services.Services {
		if s.Guest || s.Definition.External != "" {
			continue
		}
		if !s.Drain { // if containers share a network, a stopping container's path to it may no longer be valid
			d.network(s.Network).Network = s.Network
		}
		if err := d.capture(ctx, s); err != nil && !s.Drain {
			name := s.Definition.Ref()
			harmless := errors.Is(err, errNoWorkload) && len(s.Definition.EgressPorts) == 0
			d.report(Problem{Service: name, Text: fmt.Sprintf("%s is not captured: %v", name.Short(), err), Harmless: harmless})
		}
		if s.Definition.Protect || s.Definition.Adoptable {
			at := d.locate(s)
			d.protect(s, at)
			d.adopt(s, at)
		}
		d.preserve(s)
		d.preserveDialed(s)
	}
	d.addRouted()
	d.addHeld(in.Instances)
	d.separateTransparent()
	for _, name := range slices.Sorted(maps.Keys(d.networks)) {
		d.settle(d.networks[name])
	}
	d.settleUnits()
	d.addLocalhost()
	d.problems = append(d.problems, bypassing...)
	return d
}

// excludeInstances leaves out the instances on excluded ports, and returns a note for each such port.
func (d *derivation) excludeInstances() (notes []Problem) {
	reported := map[uint16]bool{}
	d.Instances = slices.DeleteFunc(slices.Clone(d.Instances), func(a netip.AddrPort) bool {
		why := d.excluded[a.Port()]
		if why != "" && !reported[a.Port()] {
			reported[a.Port()] = true
			notes = append(notes, Problem{Harmless: true, Text: fmt.Sprintf("calls to instances on the excluded port %d (%s), such as %s, bypass the mesh", a.Port(), why, a)})
		}
		return why != ""
	})
	return notes
}

func (d *derivation) problem(service catalog.Name, format string, args ...any) {
	d.report(Problem{Service: service, Text: fmt.Sprintf(format, args...)})
}

func (d *derivation) report(p Problem) {
	if !slices.Contains(d.problems, p) {
		d.problems = append(d.problems, p)
	}
}

func (d *derivation) network(n netns.Namespace) *Rules {
	if d.networks[n.Name()] == nil {
		r := &Rules{Network: n, Ranges: []netip.Prefix{d.Ranges.IPv4.Masked()}, Instances: d.Instances}
		if d.Ranges.IPv6.IsValid() && d.facts.hasIPv6(n) {
			r.Ranges = append(r.Ranges, d.Ranges.IPv6.Masked())
		}
		for _, text := range d.Config.ExcludeAddresses {
			r.ExcludedAddresses = append(r.ExcludedAddresses, parsePrefix(text))
		}
		d.networks[n.Name()] = r
	}
	return d.networks[n.Name()]
}

// capture adds the callers of an instance.
func (d *derivation) capture(ctx context.Context, s source.Service) error {
	w, caller := s.Definition.Workload, Caller{Service: s.Definition.Ref(), Who: s.Origin, EgressPorts: d.egressPorts(s.Definition)}
	switch {
	case w.Path != "":
		return errors.New("nftables cannot match a process by its executable path: remove path from the workload block, or use upstream blocks")
	case w.ExactUnit != "":
		return d.captureUnit(ctx, s, caller)
	case w != catalog.Workload{}:
		return d.captureWorkload(ctx, s, caller)
	case s.Workload != nil:
		return d.addCgroups(ctx, s.Network, caller, s.Workload.Cgroups)
	case s.Network.Name() != "":
		d.add(s.Network, caller)
		return nil
	default:
		return errNoWorkload
	}
}

func (d *derivation) captureWorkload(ctx context.Context, s source.Service, caller Caller) (err error) {
	w, host := s.Definition.Workload, d.networks[""]
	users := []string{w.User}
	if w.User == "" && w.Unit != "" {
		u := d.facts.unit(ctx, w.Unit)
		if users = u.Users; u.Problem != "" {
			return fmt.Errorf("unit %s %s", w.Unit, u.Problem)
		}
	}
	for _, name := range users {
		if name != "" {
			if caller.User, err = d.facts.userID(name); err != nil {
				return err
			}
			if slices.Contains(host.Trusted, caller.User) {
				return fmt.Errorf("user %s also runs system or mesh processes: run the service as a dedicated user, or use exact_unit", name)
			}
			if slices.Contains(host.ExcludedUsers, caller.User) {
				return fmt.Errorf("user %s is in capture.exclude_users", name)
			}
		}
		if w.Container+w.ContainerLabel+w.NomadTask == "" {
			caller.Who = "user " + name
			d.add(s.Network, caller)
			continue
		}
		for _, g := range d.Services.Groups {
			caller.Who = "container " + g.Container
			if g.NomadTask != "" {
				caller.Who = "task " + g.NomadTask
			}
			cgroups := (&source.Snapshot{Groups: []source.Group{g}}).Cgroups(w)
			if len(cgroups) > 0 && g.Sandbox != "" { // the rules still apply if it is set to use the host's stack
				d.report(Problem{Service: caller.Service, Harmless: true, Text: fmt.Sprintf(
					"%s uses the runtime %s, whose own network stack bypasses traffic capture", caller.Who, g.Sandbox)})
			}
			if err := d.addCgroups(ctx, g.Network, caller, cgroups); err != nil {
				return err
			}
		}
	}
	return nil
}

// addCgroups adds a caller for each v2 cgroup that exists. A task that hasn't started has none.
func (d *derivation) addCgroups(ctx context.Context, n netns.Namespace, c Caller, groups []string) error {
	possible := len(groups) == 0
	for _, group := range groups {
		path, ok := strings.CutPrefix(group, ":")
		if !ok {
			continue
		}

		possible = true
		c.Cgroup, c.CgroupID = path, cgroupID(path)
		if c.CgroupID == 0 {
			continue
		}

		if d.facts.lacks(ctx, &d.facts.cgroups, probeCgroups) != nil {
			d.addUnmatched(n, c, c.User)

			return fmt.Errorf("identifying %s by its cgroup requires Linux 5.13 with nft_socket, and nftables 1.0.2: "+
				"upgrade, run it in its own network namespace, or use upstream blocks", c.Who)
		}

		if err := d.facts.checkCgroupLevels(ctx); err != nil {
			d.addUnmatched(n, c, c.User)
			return err
		}

		d.add(n, c)
	}
	if !possible {
		return fmt.Errorf("%s is not in a cgroup v2 hierarchy: run it in its own network namespace", c.Who)
	}
	return nil
}

func (d *derivation) add(n netns.Namespace, c Caller) {
	r := d.network(n)
	i := slices.IndexFunc(r.Callers, func(o Caller) bool { return o.Service == c.Service && o.Match == c.Match })
	if i < 0 {
		i, r.Callers = len(r.Callers), append(r.Callers, c)
	}
	r.Callers[i].EgressPorts = slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.Callers[i].EgressPorts, c.EgressPorts))))
}

// settle moves callers that can't be told apart to Refused, and sorts the rest with the most specific first.
func (d *derivation) settle(r *Rules) {
	all := slices.Concat(r.Callers, d.unmatched[r.Network.Name()])
	r.Callers = slices.DeleteFunc(r.Callers, func(c Caller) bool {
		i := slices.IndexFunc(all, func(o Caller) bool { return o.Service != c.Service && o.overlaps(c.Match) })
		if i >= 0 {
			d.problem(c.Service, "%s is not captured: it shares %s with %s, so their traffic is indistinguishable; give each service its own, or its own exact_unit; "+
				"if they are one process, only the service that makes the calls needs a workload",
				c.Service.Short(), c.Who, all[i].Service.Short())
			r.Refused = append(r.Refused, c)
		}
		return i >= 0
	})
	slices.SortStableFunc(r.Callers, func(a, b Caller) int { return cmp.Compare(len(b.Cgroup), len(a.Cgroup)) })
}

// unprotectedByPort indexes unprotected services by port. This avoids comparing every pair of
// services, since rules are derived every second.
func unprotectedByPort(services []source.Service) map[uint16][]int {
	all := map[uint16][]int{}
	for i, s := range services {
		if !s.Definition.Protect {
			for _, p := range s.Definition.WithDefaults().Ports {
				all[p.Port] = append(all[p.Port], i)
			}
		}
	}
	return all
}

func (d *derivation) protect(s source.Service, at location) {
	if !s.Definition.Protect {
		return
	}
	def, r := s.Definition.WithDefaults(), d.network(s.Network)
	if at.presence != present {
		text := fmt.Sprintf("%s is not protected: %s", def.Ref().Short(), at.absence(s))
		d.report(Problem{Service: def.Ref(), Text: text, Harmless: at.presence == departed})
	}
	if at.presence == remote {
		return
	}
	for _, port := range def.Ports {
		for _, i := range d.unprotected[port.Port] {
			o := d.Services.Services[i]
			if open := o.LeadsTo(s); open != 0 && at.presence != unseen {
				d.problem(def.Ref(), "port %d of %s is reachable by callers of %s (%s), which uses the same port: choose another port, or protect both services if this is intended",
					open, def.Ref().Short(), o.Definition.Ref().Short(), o.Origin)
			}
		}
		p := Protected{Service: def.Ref(), Transport: transportOf(port), Port: port.Port, Permissive: def.Permissive.UTC()}
		if why := d.excluded[p.Port]; why != "" {
			d.problem(p.Service, "port %d of %s is not protected: it is excluded (%s)", p.Port, p.Service.Short(), why)
		} else {
			r.block(p, at)
		}
	}
}

func transportOf(port catalog.DefinitionPort) string {
	if port.Protocol == catalog.ProtocolUDP {
		return "udp"
	}

	return "tcp"
}
