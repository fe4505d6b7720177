package doctor

import (
	"context"
	"net/netip"
	"slices"
	"sync"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// addressEvidence is what the nodes' records show about adopted addresses.
type addressEvidence struct {
	// fixed has the addresses that nodes list or advertise.
	fixed    map[netip.Addr]bool
	problems []catalog.Problem
}

func readAddressEvidence(nodes []client.Item) (addressEvidence, error) {
	evidence := addressEvidence{fixed: map[netip.Addr]bool{}}

	for _, item := range nodes {
		var node catalog.Node
		var status client.NodeStatus
		if err := cli.Decode(item, &node, &status); err != nil {
			return evidence, err
		}

		for _, ip := range node.IPs() {
			evidence.fixed[ip] = true
		}
		if advertised, err := netip.ParseAddrPort(status.Address); err == nil {
			evidence.fixed[advertised.Addr()] = true
		}

		evidence.problems = append(evidence.problems, status.Problems...)
	}

	return evidence, nil
}

func (e addressEvidence) isFixed(ip netip.Addr) bool { return e.fixed[ip] }

// vacant reports whether a caller has seen an address leave its last holder.
func (e addressEvidence) vacant(ip netip.Addr) bool {
	return slices.ContainsFunc(e.problems, func(p catalog.Problem) bool {
		return p.Code == catalog.ProblemAdoptedAddress && p.Kind == catalog.ProblemKindVacant && p.Subject == ip.String()
	})
}

// floatingAddresses reports the addresses that could float, although their adoptions don't record that.
func (r *report) floatingAddresses(
	ctx context.Context, api *client.Client, routed []catalog.Adoption, nodes []client.Item,
) error {
	evidence, err := readAddressEvidence(nodes)
	if err != nil {
		return err
	}

	// Discovery queries every host, so it runs only if an address needs it.
	workloads := sync.OnceValue(func() []client.DiscoveredWorkload {
		discovery, err := api.Discovery(ctx, "")
		if err != nil && client.CodeOf(err) != client.CodePermission {
			r.addUnobserved(client.FactWarn, "cannot check which adopted addresses float: %v", err)
		}

		return discovery.Workloads
	})

	for _, adoption := range routed {
		reported := map[netip.Addr]bool{}

		for _, entry := range adoption.Addresses {
			address, _ := netip.ParseAddrPort(entry.Address) // it was validated
			ip := address.Addr()
			readable := slices.ContainsFunc(nodes, func(node client.Item) bool { return node.Name == entry.Node })
			if reported[ip] || evidence.fixed[ip] || adoption.Floats(ip) {
				continue
			}

			if evidence.vacant(ip) ||
				readable && directcall.MobilityOf(workloads(), adoption.Ref(), entry, evidence.isFixed) == directcall.LikelyFloats {
				reported[ip] = true
				service := adoption.Ref().Short()
				r.add(client.FactWarn, "address %s of %s is not recorded as floating, "+
					"so a proxy that has never seen it on a host would send its calls to node %s even if no host has it "+
					"(if it never moves, add it to that node's addresses instead) → %s",
					ip, service, entry.Node, shell.Command("meshctl adopt %s --floating %s", service, ip.String()))
			}
		}
	}

	return nil
}
