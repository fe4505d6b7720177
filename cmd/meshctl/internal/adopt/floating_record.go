package adopt

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// ipList is the value of a repeatable flag that takes an IP address.
type ipList []netip.Addr

// Set implements pflag.Value.
func (l *ipList) Set(text string) error {
	ip, err := netip.ParseAddr(text)
	if err != nil {
		return cli.Usage("expected an IP address without a port, such as 10.0.1.100")
	}

	*l = append(*l, ip)

	return nil
}

// String implements pflag.Value.
func (l *ipList) String() string {
	if len(*l) == 0 {
		return ""
	}

	return fmt.Sprint([]netip.Addr(*l))
}

// GetSlice implements cobraflag.List.
func (l *ipList) GetSlice() (all []string) {
	for _, ip := range *l {
		all = append(all, ip.String())
	}

	return all
}

// Type implements pflag.Value.
func (*ipList) Type() string { return "ip" }

func (o *options) namesFloating() bool { return len(o.floating)+len(o.notFloating) > 0 }

// onlyFloating reports whether the command changes nothing but floating_ips.
func (o *options) onlyFloating() bool { return o.namesFloating() && o.to == "" }

func (o *options) checkFloating(args []string) error {
	switch {
	case !o.namesFloating():
		return nil
	case o.all || len(args) == 0:
		return cli.Usage("--floating and --not-floating require one service")
	case o.back || o.to == catalog.StageSeen:
		return cli.Usage("--floating and --not-floating cannot be used with --back or --to seen")
	case o.to == "" && len(o.keepOpen) > 0:
		return cli.Usage("with --floating or --not-floating, --keep-open requires --to")
	}

	for _, ip := range o.floating {
		if slices.Contains(o.notFloating, ip) {
			return cli.Usage("%s cannot be both --floating and --not-floating", ip)
		}
	}

	return nil
}

// updateFloating changes floating_ips at the current stage. It tests no paths, because it has to work in an outage.
func (r *runner) updateFloating(ctx context.Context) error {
	stage := r.mesh.stage(r.service)
	if err := r.take(ctx, r.service, stage, stage); err != nil {
		return err
	}

	if len(r.report.Steps) == 0 {
		r.out.good("The floating addresses of %s are unchanged", r.service.Short())
	}

	return nil
}

func (s *step) changesFloating() bool { return len(s.Floating)+len(s.NotFloating) > 0 }

// planFloating adds the requested changes of floating_ips to a step, and proposes the new addresses that could float.
func (r *runner) planFloating(s *step) error {
	for _, ip := range slices.Concat(r.floating, r.notFloating) {
		if !s.after.HasIP(ip) {
			return cli.Fail(cli.ExitNotFound, "%s is not an adopted address of %s", ip, s.Service.Short())
		}
	}

	for _, ip := range r.notFloating {
		s.clearFloating(ip)
	}

	for _, ip := range r.floating {
		if err := s.requestFloating(r.mesh, ip); err != nil {
			return err
		}
	}

	// The record changes where calls go, so repeating a command for a service that is already routed must not add it.
	if s.From == catalog.StageSeen {
		s.proposeFloating(r.mesh, r.notFloating)
	}

	return nil
}

func (s *step) proposeFloating(m *mesh, declined []netip.Addr) {
	fixed := func(ip netip.Addr) bool { return len(addressOwners(m, ip)) > 0 }

	var unsure []string

	for _, entry := range s.Addresses {
		address, _ := netip.ParseAddrPort(entry.Address) // the step formatted it
		ip := address.Addr()
		if fixed(ip) || slices.Contains(declined, ip) || s.after.Floats(ip) {
			continue
		}

		switch directcall.MobilityOf(m.Workloads, s.Service, entry, fixed) {
		case directcall.LikelyFloats:
			s.recordFloating(ip)
		case directcall.MayFloat:
			unsure = append(unsure, ip.String())
		case directcall.Immobile:
		}
	}

	if len(unsure) > 0 {
		s.warnf("meshd can't tell whether these addresses move between hosts: %s. For each one that does, add --floating IP",
			summarize(sortedSet(unsure)))
	}
}

// requestFloating records an address that the operator has named, unless the record would have no effect.
func (s *step) requestFloating(m *mesh, ip netip.Addr) error {
	if s.after.Floats(ip) {
		return nil
	}

	if owners := addressOwners(m, ip); len(owners) > 0 {
		return cli.Fail(cli.ExitConflict, "%s cannot float: node %s lists or advertises it as its own address",
			ip, summarize(owners))
	}

	accepted := filter(m.workloadsOf(s.Service), func(w client.DiscoveredWorkload) bool { return w.Adoptable })
	if len(accepted) > proxy.MaxGroupInstances {
		return cli.Fail(cli.ExitConflict, "%s cannot float: %s has more than %d instances",
			ip, s.Service.Short(), proxy.MaxGroupInstances)
	}

	hasIP := func(port client.DiscoveredPort) bool {
		return slices.ContainsFunc(port.Addresses, func(address netip.AddrPort) bool { return address.Addr() == ip })
	}
	holds := func(w client.DiscoveredWorkload) bool { return slices.ContainsFunc(w.Ports, hasIP) }

	if !slices.ContainsFunc(accepted, holds) {
		s.warnf("No instance reports %s now, so all calls to it will fail until one has it. Never record a NAT address", ip)
	}

	s.recordFloating(ip)

	return nil
}

func (s *step) recordFloating(ip netip.Addr) {
	if !s.after.Floats(ip) {
		s.Floating = append(s.Floating, ip)
		s.after.FloatingIPs = append(slices.Clip(s.after.FloatingIPs), ip.String())
	}
}

func (s *step) clearFloating(ip netip.Addr) {
	if !s.after.Floats(ip) {
		return
	}

	s.NotFloating = append(s.NotFloating, ip)
	s.after.FloatingIPs = filter(s.after.FloatingIPs, func(text string) bool {
		listed, _ := netip.ParseAddr(text) // it was validated
		return listed != ip
	})
}

// adoptionSpec returns the spec that the step stores.
func (s *step) adoptionSpec() (json.RawMessage, error) {
	return s.before.updated(s.after, "floating_ips")
}

func (p *printer) floating(s *step) {
	for _, ip := range s.Floating {
		p.line(" + floating   %s: calls go to the host that has it on an interface, and fail while none does", ip)
	}
	if len(s.Floating) > 0 {
		p.line("              For an address that never moves, use --not-floating IP")
	}

	for _, ip := range s.NotFloating {
		p.line(" - floating   %s: while no host has it, calls can go to the recorded instance, even a former primary", ip)
	}
}
