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
	nodes, services, err := f.catalog(ctx)
	if err != nil {
		return err
	}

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

// catalog returns a datacenter's nodes, and the services of each.
func (f fetcher) catalog(ctx context.Context) (nodes []object, services [][]object, err error) {
	if err := f.get(ctx, "/v1/catalog/nodes", &nodes); err != nil {
		return nil, nil, err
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

	return nodes, services, g.Wait()
}
