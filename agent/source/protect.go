package source

import (
	"fmt"
	"net"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// LeadsTo returns a port of the protected service to which the proxy would deliver calls for s, or 0. The
// kernel lets the proxy through, so the intentions of s would control access to that port.
func (s Service) LeadsTo(protected Service) uint16 {
	if !s.isProtectedNeighbor(protected) {
		return 0
	}
	for _, p := range s.Definition.WithDefaults().Ports {
		if protected.hasPort(strconv.Itoa(int(p.Port)), p.Protocol) && (s.Definition.External == "" || IsLocal(s.Definition.External)) {
			return p.Port
		}
	}
	return 0
}

// isProtectedNeighbor reports whether o is a different, protected or adoptable service in the same network as s.
func (s Service) isProtectedNeighbor(o Service) bool {
	return (o.Definition.Protect || o.Definition.Adoptable) && o.Definition.Ref() != s.Definition.Ref() && o.Network.Name() == s.Network.Name()
}

func (s Service) hasPort(number string, protocol catalog.Protocol) bool {
	return slices.ContainsFunc(s.Definition.WithDefaults().Ports, func(p catalog.DefinitionPort) bool {
		return strconv.Itoa(int(p.Port)) == number && p.Protocol.SameTransport(protocol)
	})
}

// sendsRequestsTo reports whether the agent would send requests that s controls (checks or scrapes) to a protected service.
func (s Service) sendsRequestsTo(protected Service) bool {
	if !s.isProtectedNeighbor(protected) {
		return false
	}
	d := s.Definition.WithDefaults()
	return d.Metrics != nil && protected.hasPort(strconv.Itoa(int(d.Metrics.Port)), catalog.ProtocolTCP) ||
		slices.ContainsFunc(d.Checks, func(c catalog.Check) bool {
			host, port, sends := c.RequestTarget()
			return sends && protected.hasPort(port, catalog.ProtocolTCP) && IsLocal(host)
		})
}

// neighbors are the services that a workload may conflict with.
type neighbors struct {
	all []*Service
	// protected are the ones that can conflict with a service that isn't protected itself.
	protected []*Service
}

func (n *neighbors) add(s *Service) {
	n.all = append(n.all, s)
	if s.Definition.Protect || s.Definition.Adoptable {
		n.protected = append(n.protected, s)
	}
}

// protectionConflict returns why a workload in the host's network conflicts with other services, or "". Its author may
// have no privileges on the host, so it must neither expose nor block other services' ports.
func (c *candidate) protectionConflict(others ...*neighbors) string {
	s := c.Service
	if s.Lasting || s.Network.Name() != "" {
		return ""
	}
	for _, group := range others {
		list := group.protected
		if s.Definition.Protect || s.Definition.Adoptable {
			list = group.all
		}

		for _, o := range list {
			switch {
			case s.Workload != nil && reflect.DeepEqual(s.Workload, o.Workload): // two services of one task
			case s.LeadsTo(*o) != 0 || s.sendsRequestsTo(*o):
				return fmt.Sprintf("it uses a port that is protected by service %s (%s): choose another port", o.Definition.Ref().Short(), o.Origin)
			case o.LeadsTo(*s) != 0:
				return fmt.Sprintf("it would protect port %d, which belongs to service %s (%s): choose another port", o.LeadsTo(*s), o.Definition.Ref().Short(), o.Origin)
			}
		}
	}
	return ""
}

// IsLocal reports whether an address or name belongs to the calling thread's network. It does no DNS lookups.
func IsLocal(host string) bool {
	local, _ := CheckLocal(host) // on failure, no address matches
	return local
}

// CheckLocal is IsLocal, but returns an error if it can't list the network's addresses.
func CheckLocal(host string) (bool, error) {
	a, err := netip.ParseAddr(host)
	if err != nil {
		own, _ := os.Hostname() // on failure, only localhost matches
		host = strings.ToLower(strings.TrimSuffix(host, "."))
		return strings.HasSuffix("."+host, ".localhost") || strings.EqualFold(host, own), nil
	}
	if a = a.Unmap(); a.IsLoopback() || a.IsUnspecified() {
		return true, nil
	}
	all, err := net.InterfaceAddrs()
	return slices.ContainsFunc(all, func(own net.Addr) bool { return strings.HasPrefix(own.String(), a.String()+"/") }), err
}
