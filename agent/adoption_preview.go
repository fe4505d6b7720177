package agent

import (
	"context"
	"encoding/json"
	"errors"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

var errNoPreview = errors.New("the servers did not send the adoptions and intentions in time")

// previewAdoptions asks the servers what would apply to services, and to their calls, once this host defines them.
func previewAdoptions(ctx context.Context, h *host, query localapi.AdoptionQuery) (preview localapi.AdoptionPreview, err error) {
	defer h.topics.previewListing()()

	seen := awaitTopics(ctx, h.view, []view.Topic{view.Listed(), view.Adopted()})
	destinationsAt := destinationLookup(h)

	// The topics of other services are empty, which would look like consent.
	var node catalog.Node

	record, _ := seen.Get(view.Node(), "spec")
	if json.Unmarshal(record, &node) != nil {
		return preview, errNoPreview
	}

	services := slices.DeleteFunc(query.Services, func(service catalog.Name) bool { return !mayAskAbout(node, service) })
	calls := slices.DeleteFunc(query.Calls, func(call localapi.Call) bool { return !mayAskAbout(node, call.Caller) })

	var topics []view.Topic

	for _, service := range services {
		topics = append(topics, view.Traffic(service))
	}
	for _, call := range calls {
		for _, destination := range destinationsAt(call.To) {
			topics = append(topics, view.Upstream(call.Caller, destination.Service))
		}
	}

	defer h.topics.borrow(topics)()

	seen = awaitTopics(ctx, h.view, topics)
	if len(topics) > 0 && !h.view.Live(topics) {
		return preview, errNoPreview
	}

	for _, service := range services {
		if adoption, ok := seen.Adoption(service); ok {
			preview.Adoptions = append(preview.Adoptions, adoption)
		}
	}

	for _, call := range calls {
		if destinations := destinationsAt(call.To); len(destinations) > 0 {
			access := localapi.CallAccess{Call: call, Destination: destinations[0].Service, Allowed: mayCallAny(seen, call.Caller, destinations)}
			preview.Calls = append(preview.Calls, access)
		}
	}

	return preview, nil
}

// mayAskAbout also rejects an empty name, because the servers close the stream of an agent that subscribes to an invalid topic.
func mayAskAbout(node catalog.Node, service catalog.Name) bool {
	_, err := catalog.ParseName(service.String())
	return err == nil && node.MayRun(service)
}

// destinationLookup returns a function that lists the service ports at a real address, once capture is on.
func destinationLookup(h *host) func(netip.AddrPort) []view.ListedPort {
	listing, adopted := h.topics.listing(h.view.Snapshot()), h.stages.PreviewState()

	return func(address netip.AddrPort) []view.ListedPort {
		return slices.Concat(listing.ByAddress[address].Candidates, adopted.Candidates(address))
	}
}

// mayCallAny reports whether the servers haven't denied a caller all of the destinations.
func mayCallAny(seen *view.Snapshot, caller catalog.Name, destinations []view.ListedPort) bool {
	return slices.ContainsFunc(destinations, func(destination view.ListedPort) bool {
		_, denied := seen.Get(view.Upstream(caller, destination.Service), "denied")
		return !denied
	})
}
