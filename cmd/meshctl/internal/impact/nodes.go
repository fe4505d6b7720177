package impact

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// An instanceLoss describes what a change to nodes does to one service's instances.
type instanceLoss struct {
	// denied is set if a connected node stays in the mesh, but may no longer run its instance.
	denied       bool
	losesHealthy bool
	keepsAny     bool
	keepsHealthy bool
}

// checkNodes names the calls to and from the services that the writes remove from nodes.
// Deleting a service needs no such check, because that never removes an instance.
func (p *prediction) checkNodes(ctx context.Context, writes []Write) error {
	narrowed := p.narrowedNodes(writes)
	if len(narrowed) == 0 || !p.may(catalog.VerbRead, client.KindInstance) || !p.may(catalog.VerbTap, client.KindService) {
		return nil
	}

	instances, err := p.api.List(ctx, client.KindInstance, client.Selection{})
	if err != nil {
		return err
	}

	losses := instanceLosses(instances.Items, narrowed)
	if len(losses) == 0 {
		return nil
	}

	if err := p.load(ctx, client.KindRoute, client.KindServicePolicy); err != nil {
		return err
	}

	report, err := p.api.Flows(ctx, flow.Window{Since: time.Now().Add(-flow.CountsKept)})
	if err != nil {
		return err
	}

	after := p.stored.with(writes)
	for _, edge := range report.Flows {
		if edge.Requests+edge.Sessions > edge.Denied+edge.Errors {
			p.checkEdge(edge, losses, after)
		}
	}

	return nil
}

// narrowedNodes returns the new specs of the nodes that lose a service pattern, by name. A deleted node's spec is zero.
func (p *prediction) narrowedNodes(writes []Write) map[string]catalog.Node {
	nodes := map[string]catalog.Node{}

	for _, write := range writes {
		if write.Ref.Kind != client.KindNode {
			continue
		}

		old := find[catalog.Node](p.stored, client.KindNode, write.Ref.Parts...)
		next := decode[catalog.Node](write.Spec)

		if slices.ContainsFunc(old.Services, func(pattern string) bool { return !slices.Contains(next.Services, pattern) }) {
			nodes[old.Name] = next
		}
	}

	return nodes
}

// instanceLosses returns the services whose calls may fail once the narrowed nodes lose their instances.
func instanceLosses(instances []client.Item, narrowed map[string]catalog.Node) map[catalog.Name]instanceLoss {
	losses := map[catalog.Name]instanceLoss{}

	for _, item := range instances {
		key := decode[catalog.Instance](item.Spec).Key()
		status := decode[client.InstanceStatus](item.Status)
		healthy := availability.StateOf(status) == availability.Serving

		loss := losses[key.Service]

		node, changed := narrowed[key.Node]
		if changed && !node.MayRun(key.Service) {
			loss.losesHealthy = loss.losesHealthy || healthy
			loss.denied = loss.denied || node.Name != "" && !status.Stale
		} else {
			loss.keepsAny = true
			loss.keepsHealthy = loss.keepsHealthy || healthy
		}

		losses[key.Service] = loss
	}

	for service, loss := range losses {
		if !loss.denied && (!loss.losesHealthy || loss.keepsHealthy) {
			delete(losses, service)
		}
	}

	return losses
}

func (p *prediction) checkEdge(edge flow.Flow, losses map[catalog.Name]instanceLoss, after config) {
	source, destination := flow.Short(edge.Source, p.trustDomain), flow.Short(edge.Destination, p.trustDomain)

	var from, to instanceLoss
	if edge.Source.TrustDomain == p.trustDomain {
		from = losses[flow.Service(edge.Source)]
	}
	if edge.Destination.TrustDomain == p.trustDomain {
		to = losses[flow.Service(edge.Destination)]
	}

	var reason string
	var uncertain bool

	switch {
	case to.losesHealthy && !to.keepsHealthy:
		reason = destination + " would have no healthy instances left"
		uncertain = to.keepsAny || after.mayReroute(flow.Service(edge.Destination))
	case from.denied:
		reason = source + " would no longer be allowed on a node that runs it"
		uncertain = from.keepsAny // the traffic history doesn't say which node called
	default:
		return
	}

	verb := "cuts"
	if uncertain {
		verb = "may cut"
	}

	pair := source + " → " + destination
	p.warnings[pair] = fmt.Sprintf("this change %s %s (last call %s ago): %s", verb, pair, cli.Since(edge.Last), reason)
}

// mayReroute reports whether a route or a failover could send a service's calls to another service.
func (c config) mayReroute(service catalog.Name) bool {
	route := find[traffic.Route](c, client.KindRoute, service.Namespace, service.Name)
	policy := find[traffic.ServicePolicy](c, client.KindServicePolicy, service.Namespace, service.Name)

	return route.Name != "" || failsOver(policy.Settings) ||
		slices.ContainsFunc(policy.Ports, func(port traffic.PortSettings) bool { return failsOver(port.Settings) })
}

func failsOver(settings traffic.Settings) bool {
	return len(settings.Failover)+len(settings.FailoverRules) > 0 || settings.PeerFailover != nil
}
