package dns

import (
	"cmp"
	"errors"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"

	wire "github.com/miekg/dns"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// ConsulRecords is one datacenter's catalog as Consul's clients on this host see it. No method blocks.
type ConsulRecords interface {
	// Targets returns the usable instances of a service, in a slice that the caller owns. An empty port is the default one.
	Targets(service catalog.Name, port string, captured bool) ([]consul.Target, error)
	// Node returns the address of a node, or "".
	Node(name string) (string, error)
}

// ConsulCatalog is the local datacenter's catalog. *consulapi.Directory implements it.
type ConsulCatalog interface {
	ConsulRecords
	// Changed returns a channel that is closed when a lookup that returned consul.ErrNotLoaded is worth repeating.
	Changed() <-chan struct{}
}

// consulDomain returns the longest Consul domain that contains a fully qualified name, or "".
func (s *Server) consulDomain(name string) (found string) {
	for _, domain := range s.consulDomains {
		if len(domain) > len(found) && wire.IsSubDomain(domain, name) {
			found = domain
		}
	}
	return found
}

// resolveConsul answers for a name in a Consul domain.
func (s *Server) resolveConsul(q question, domain string) answer {
	labels := rawLabels(q.Name)
	a := s.consulLookup(q, labels[:max(0, len(labels)-wire.CountLabel(domain))], domain)
	for _, record := range a.authority {
		record.Header().Name = domain
	}
	return a
}

// locateDatacenter reports whether a label is the name of this datacenter or of another one.
func (s *Server) locateDatacenter(q question, label string) (local, remote bool) {
	if label == "" {
		return true, false
	}

	label = consul.Label(label)
	own := label == consul.Label(s.host.Datacenter)
	if own && !s.host.DefaultDatacenter {
		return true, false
	}

	isDatacenter, isPeer := q.view.PeerDatacenters()[label]

	return own && !isPeer, isDatacenter
}

func (s *Server) consulLookup(q question, labels []string, domain string) answer {
	name, ok := parseConsulName(labels)
	if !ok && len(labels) == 1 {
		name.datacenter = labels[0]
	}

	local, remote := s.locateDatacenter(q, name.datacenter)
	if name.kind == kindVirtual && name.peer == "" && !local {
		name.peer, local = name.datacenter, true // Consul's short form, SERVICE.virtual.PEER
	}

	switch {
	case len(labels) == 0 && q.Qtype == wire.TypeSOA:
		return answer{records: soa(q.Name, absentTTL)}
	case len(labels) <= 1 && !ok && (local || remote):
		return empty(absentTTL)
	case !local && !remote && !q.view.Has(view.Peers()):
		return unknown("this agent has not received the list of datacenters from the servers")
	case !ok, name.port != "" && name.kind != kindService:
		return absent(consulForms)
	case !local && !remote:
		return absent("unknown datacenter " + consul.Label(name.datacenter) + ": it is neither consul_api.datacenter in agent.hcl, nor a peer mesh that is a datacenter")
	case name.peer != "" && name.kind != kindVirtual || cmp.Or(name.partition, "default") != "default":
		return absent("admin partitions are not supported, and peers support only virtual lookups")
	case name.subject == "":
		return empty(absentTTL)
	}

	switch name.kind {
	case kindService, kindNode:
		return s.consulRecords(q, name, remote, domain)
	case kindVirtual:
		service := consul.Name(name.namespace, name.subject)
		if name.peer != "" {
			return q.imported(name.peer, service)
		}
		return s.named(q, true, []string{service.Name, service.Namespace})
	case kindAddr:
		return q.literal([]string{name.subject}, consulForms)
	default:
		return absent(name.kind + " lookups are not supported: " + consulForms)
	}
}

// consulRecords answers for a service or a node, from the catalog of its datacenter.
func (s *Server) consulRecords(q question, name consulName, remote bool, domain string) answer {
	var records ConsulRecords = s.host.Consul
	datacenter := consul.Label(s.host.Datacenter)

	if remote {
		datacenter = consul.Label(name.datacenter)

		found, ready, err := s.host.Remote(datacenter)
		switch {
		case errors.Is(err, consul.ErrNotLoaded):
			a := unknown(err.Error())
			a.ready = ready
			return a
		case err != nil:
			return failed(wire.ExtendedErrorCodeNoReachableAuthority, "datacenter "+datacenter+" is unreachable, or can't list its services")
		}

		records = found
	}

	if name.kind == kindNode {
		return q.consulNode(records, consul.Label(name.subject))
	}

	zone := domain // if a peer mesh has the local datacenter's name, SRV targets must not use it
	if local, _ := s.locateDatacenter(q, datacenter); local || remote {
		zone = datacenter + "." + domain
	}

	port := name.port
	if port != "" {
		port = consul.Label(port) // as at registration
	}

	targets, err := records.Targets(consul.Name(name.namespace, name.subject), port, s.host.Captured())

	switch {
	case err == nil:
		return q.consulService(targets, name.tag, zone)
	case remote:
		return failed(wire.ExtendedErrorCodeOther, "datacenter "+datacenter+": "+err.Error())
	default:
		return unreadable(err)
	}
}

func (q question) consulNode(records ConsulRecords, node string) answer {
	host, err := records.Node(node)
	switch {
	case err != nil:
		return unreadable(err)
	case host == "":
		return absent("node " + node + " does not exist, or the token for DNS may not read it")
	default:
		return q.hosts(stableTTL, host)
	}
}

// consulService answers with the instances of a service that have a tag, if one is given. The names of SRV targets are below zone.
func (q question) consulService(targets []consul.Target, tag, zone string) answer {
	targets = slices.DeleteFunc(targets, func(t consul.Target) bool {
		return !isHost(t.Host) || tag != "" && !slices.ContainsFunc(t.Tags, func(own string) bool { return strings.EqualFold(own, tag) })
	})
	if len(targets) == 0 { // as in Consul, the name doesn't exist
		a := absent("no healthy instance has this name, tag and port, and an address outside the mesh, or the token for DNS may not read it")
		a.authority = soa(apex, healthTTL)
		return a
	}
	rand.Shuffle(len(targets), func(i, j int) { targets[i], targets[j] = targets[j], targets[i] })
	if targets = targets[:min(len(targets), maxInstances)]; q.Qtype == wire.TypeSRV {
		return q.consulLocations(targets, zone)
	}
	hosts := make([]string, len(targets))
	for i, t := range targets {
		hosts[i] = t.Host
	}
	return q.hosts(healthTTL, hosts...)
}

// consulLocations answers with SRV records, and the addresses of their targets.
func (q question) consulLocations(targets []consul.Target, zone string) (a answer) {
	ports := map[string][]uint16{}
	for _, t := range targets {
		name := hostName(t.Host)
		address, err := netip.ParseAddr(t.Host)
		if address = address.Unmap(); err == nil {
			if name = literalName(address, kindAddr+"."+zone); t.Node != "" {
				name = t.Node + "." + kindNode + "." + zone
			}
		}
		seen := ports[name]
		if t.Port == 0 || slices.Contains(seen, t.Port) {
			continue
		}
		if ports[name] = append(seen, t.Port); len(seen) == 0 && err == nil {
			a.extra = append(a.extra, addressRecord(name, stableTTL, address))
		}
		a.records = append(a.records, &wire.SRV{Hdr: header(q.Name, wire.TypeSRV, healthTTL), Priority: 1, Weight: t.Weight, Port: t.Port, Target: name})
	}
	if len(a.records) == 0 {
		return empty(healthTTL)
	}
	return a
}

// hosts answers with the IP addresses among hosts. A name with a CNAME record can have no other records, so a hostname is used only
// if there are no addresses.
func (q question) hosts(ttl uint32, hosts ...string) answer {
	var addresses []netip.Addr
	alias := ""
	for _, host := range hosts {
		if address, err := netip.ParseAddr(host); err == nil {
			addresses = append(addresses, address.Unmap())
		} else {
			alias = cmp.Or(alias, hostName(host))
		}
	}
	if len(addresses) > 0 || alias == "" || q.Qtype != wire.TypeA && q.Qtype != wire.TypeAAAA && q.Qtype != wire.TypeCNAME {
		return q.addresses(ttl, addresses...)
	}
	a := answer{records: []wire.RR{&wire.CNAME{Hdr: header(q.Name, wire.TypeCNAME, ttl), Target: alias}}}
	if q.Qtype != wire.TypeCNAME {
		a.alias = alias
	}
	return a
}

// hostName returns the fully qualified form of a registered hostname, or "" if it isn't valid.
func hostName(host string) string {
	if host = strings.TrimSuffix(host, "."); !catalog.IsHostName(host) {
		return ""
	}
	if _, ok := wire.IsDomainName(host); !ok {
		return ""
	}
	return host + "."
}

// isHost reports whether host is an IP address or a valid hostname.
func isHost(host string) bool {
	_, err := netip.ParseAddr(host)
	return err == nil || hostName(host) != ""
}

// unreadable answers for an error of the ConsulCatalog. Details such as file paths are left to meshctl check, because any client can query.
func unreadable(err error) answer {
	if errors.Is(err, consul.ErrNotLoaded) {
		return unknown(err.Error())
	}
	return failed(wire.ExtendedErrorCodeOther, "the agent cannot read the catalog with its token for DNS: run meshctl check")
}
