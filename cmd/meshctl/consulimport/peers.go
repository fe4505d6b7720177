package consulimport

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/platform/consul"
)

// exportedServices returns the cluster peers of each service or "*" in the exported-services entries.
func (t *translator) exportedServices() map[catalog.Name][]string {
	consumers := map[catalog.Name][]string{}

	for _, entry := range t.entries[api.ExportedServices] {
		for _, service := range entry.Objects("Services") {
			name := t.pattern(service, "Name", service.Text("Namespace"))
			if name.Namespace == "*" {
				service.Drop("", "an export covers one namespace: export each namespace separately")
				continue
			}

			for _, consumer := range service.Objects("Consumers") {
				peer := cmp.Or(consumer.Text("Peer"), consumer.Text("PeerName"))
				if peer == "" {
					consumer.Drop("", "partitions and sameness groups are not imported")
					continue
				}

				consumers[name] = distinct(consumers[name], []string{peer})
				service.Differ("", consul.Difference{
					Kind: "peer-lookup", Text: "the peer can call it, but can't look it up through Consul's API or DNS",
					Remedy: "check that the peer's clients reach it through upstreams",
				})
			}
		}
	}

	return consumers
}

// exportedTo returns the cluster peers that any service is exported to.
func (t *translator) exportedTo() (all []string) {
	for _, consumers := range t.exportedServices() {
		all = append(all, consumers...)
	}

	return all
}

// exports gives other datacenters every service, also future ones, as Consul does. Cluster peers get only what was
// exported to them.
func (t *translator) exports() {
	f := t.federation
	all := map[catalog.Name]peers.Export{}

	for name, consumers := range t.exportedServices() {
		all[name] = peers.Export{To: f.peerMeshes(consumers)}
	}

	if datacenters := f.peerMeshes(f.datacenters); len(datacenters) > 0 {
		for _, namespace := range append(t.namespaces(), catalog.DefaultNamespace) {
			name := catalog.Name{Namespace: namespace, Name: peers.AllServices}
			all[name] = peers.Export{To: slices.Concat(datacenters, all[name].To), ListTo: datacenters}
		}
	}

	for _, name := range sortedNames(all) {
		export := all[name]
		export.Namespace, export.Name = ownNamespace(name), name.Name

		if len(export.To) > 0 {
			t.emit("export", name, export)
		}
	}
}

// declarePeers returns the peer resources, for the operator to complete.
func (t *translator) declarePeers() (all []peers.Peer) {
	f := t.federation

	for _, name := range f.peers() {
		if !f.fits(name) {
			continue
		}

		peer := peers.Peer{Name: peerName(name), Datacenter: slices.Contains(f.datacenters, name)}
		if remote := t.remote[name]; remote != nil {
			peer.ListedRanges = t.listedRanges(name, remote.addresses)
			t.reportHiddenAddresses(name, remote.hidden)
		}

		all = append(all, peer)
	}

	return all
}

// reportHiddenAddresses names the nodes and services whose addresses a datacenter's listed_ranges may not cover.
func (t *translator) reportHiddenAddresses(datacenter string, hidden []string) {
	if len(hidden) == 0 {
		return
	}

	t.Notes = append(t.Notes, differenceNote("datacenter "+datacenter, "", consul.Difference{
		Kind: "wan-addresses", Subject: datacenter, Value: hidden,
		Text:   "Consul shows only the WAN addresses of " + oneLine(shortList(hidden)) + ", so lookups may not return them",
		Remedy: "check that the ranges in " + PeersFile + " cover their local addresses",
	}))
}

// maxListedRanges is the most that a peer resource accepts.
const maxListedRanges = 64

// listedRanges returns the subnets of a datacenter's addresses: /24 or /64, or wider if there would be too many.
func (t *translator) listedRanges(datacenter string, addresses []string) (ranges []string) {
	var (
		ips       []netip.Addr
		hostnames []string
	)

	for _, address := range distinct(addresses) {
		if ip, err := netip.ParseAddr(address); err == nil {
			ips = append(ips, ip.Unmap())
		} else {
			hostnames = append(hostnames, address)
		}
	}

	if len(hostnames) > 0 {
		t.Notes = append(t.Notes, differenceNote("datacenter "+datacenter, "", consul.Difference{
			Kind: "listed-hostnames", Subject: datacenter, Value: hostnames,
			Text:   "a peer mesh can list only IP addresses, so lookups won't return " + oneLine(shortList(hostnames)),
			Remedy: "check that no client in this datacenter looks up those services",
		}))
	}

	for wider := 0; wider == 0 || len(ranges) > maxListedRanges; wider += 4 {
		ranges = nil

		for _, ip := range ips {
			bits := 64
			if ip.Is4() {
				bits = 24
			}

			subnet, _ := ip.Prefix(max(bits-wider, 0)) // the length is within bounds
			ranges = append(ranges, subnet.String())
		}

		ranges = distinct(ranges)
	}

	return ranges
}

const peersHeader = `# Review and complete this file, and apply it once, separately from the mesh directory.
# Applying a peer overwrites its other fields, so add the direct, advertise and gateway settings that you use.
# listed_ranges are the CIDR ranges of the applications in that datacenter. Lookups through Consul's API and DNS
# return only addresses in these ranges, and nothing without them. Example: listed_ranges: [10.2.0.0/16]
`

func (r *Result) peersFile() ([]byte, error) {
	file := []byte(peersHeader)

	for _, peer := range r.Peers {
		document, err := manifest.Resource{Kind: "peer", Name: peer.Name, Value: peer}.YAML()
		if err != nil {
			return nil, err
		}

		file = append(append(file, "---\n"...), document...)
	}

	return file, nil
}

// peerRequirement describes what to do with the peers file.
func (r *Result) peerRequirement() string {
	var names, unranged []string

	for _, peer := range r.Peers {
		names = append(names, peer.Name)
		if peer.Datacenter && len(peer.ListedRanges) == 0 {
			unranged = append(unranged, peer.Name)
		}
	}

	text := fmt.Sprintf("peer this mesh with %s, then review %s and apply it once", strings.Join(names, ", "), PeersFile)
	if len(unranged) > 0 {
		text += ": lookups in " + strings.Join(unranged, ", ") + " return nothing until you add listed_ranges"
	}

	return text
}
