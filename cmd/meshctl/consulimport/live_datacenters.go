package consulimport

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/internal/platform/consul"
)

// A remoteCatalog is what a running Consul reports about another datacenter.
type remoteCatalog struct {
	// addresses are the addresses of its nodes and services, which may be hostnames.
	addresses []string
	// hidden names the nodes and services of which Consul shows only a WAN address. Their addresses are empty.
	hidden []string
	// sidecars are the registrations that have upstreams.
	sidecars []consul.Object
	// err is why the catalog couldn't be read.
	err error
}

// problem returns why a datacenter's catalog, which may be nil, is unknown, or "".
func (c *remoteCatalog) problem() string {
	switch {
	case c == nil:
		return "Consul doesn't list this datacenter"
	case c.err != nil:
		return oneLine(c.err.Error())
	default:
		return ""
	}
}

// otherDatacenters reads the catalogs of the federated datacenters. One that is unreachable doesn't fail the import.
func (f fetcher) otherDatacenters(ctx context.Context) error {
	var names []string
	if err := f.get(ctx, "/v1/catalog/datacenters", &names); err != nil {
		return err
	}

	f.remote = map[string]*remoteCatalog{}

	var g errgroup.Group

	for _, name := range names {
		if strings.EqualFold(name, f.Datacenter) {
			continue
		}

		remote, other := &remoteCatalog{}, f
		f.remote[name], other.target = remote, name

		g.Go(func() error {
			remote.err = other.readRemote(ctx, remote)
			return ctx.Err()
		})
	}

	return g.Wait()
}

func (f fetcher) readRemote(ctx context.Context, into *remoteCatalog) error {
	nodes, services, hidden, err := f.catalog(ctx)
	if err != nil {
		return err
	}

	into.hidden = hidden

	for i, node := range nodes {
		address := consul.NewObject(node).Text("Address")
		into.addresses = append(into.addresses, address)

		for _, fields := range services[i] {
			service := consul.NewObject(fields)
			into.addresses = append(into.addresses, cmp.Or(service.Text("Address"), address))

			if service.Object("Proxy").Has("Upstreams") {
				into.sidecars = append(into.sidecars, service)
			}
		}
	}

	return nil
}

// catalog returns a datacenter's nodes, and the services of each, with the addresses that they registered. hidden names
// those whose addresses are unknown, and therefore empty.
func (f fetcher) catalog(ctx context.Context) (nodes []object, services [][]object, hidden []string, err error) {
	meta, err := f.query(ctx, "/v1/catalog/nodes", &nodes)
	if err != nil {
		return nil, nil, nil, err
	}

	services = make([][]object, len(nodes))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(8)

	for i, n := range nodes {
		g.Go(func() error {
			var list struct{ Services []object }

			err := f.get(ctx, fmt.Sprint("/v1/catalog/node-services/", n["Node"]), &list)
			services[i] = list.Services

			return err
		})
	}

	if err := g.Wait(); err != nil {
		return nil, nil, nil, err
	}

	// An agent with translate_wan_addrs sends the header for its own datacenter too, but translates only the others.
	if meta.AddressTranslationEnabled && !strings.EqualFold(cmp.Or(f.target, f.Datacenter), f.agentDatacenter) {
		hidden = undoTranslation(nodes, services)
	}

	return nodes, services, hidden, nil
}

// undoTranslation restores the addresses and ports that Consul has replaced with WAN ones. It clears those that it can't
// restore, and returns their owners.
func undoTranslation(nodes []object, services [][]object) (hidden []string) {
	for i, node := range nodes {
		// A node's "lan" tag is its address. Consul copies a service's address to the tag of its family instead.
		if !restoreLANAddress(node, "lan", "lan_ipv4", "lan_ipv6") {
			hidden = append(hidden, fmt.Sprint("node ", node["Node"]))
		}

		for _, service := range services[i] {
			if !restoreLANAddress(service, "lan_ipv4", "lan_ipv6", "lan") {
				hidden = append(hidden, fmt.Sprint("service ", service["Service"]))
			}
		}
	}

	return distinct(hidden)
}

// restoreLANAddress gives a node or a service that has a WAN address the first of some tagged addresses. It returns false
// if there is none.
func restoreLANAddress(fields object, tags ...string) bool {
	tagged, _ := fields["TaggedAddresses"].(object)
	if tagged["wan"] == nil && tagged["wan_ipv4"] == nil && tagged["wan_ipv6"] == nil {
		return true
	}

	for _, tag := range tags {
		switch lan := tagged[tag].(type) {
		case string: // of a node
			fields["Address"] = lan
			return true
		case object: // of a service
			fields["Address"], fields["Port"] = lan["Address"], lan["Port"]
			return true
		}
	}

	fields["Address"] = ""

	return false
}
