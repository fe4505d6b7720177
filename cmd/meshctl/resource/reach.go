package resource

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// maxAwaited limits the services that one request waits for, because they are listed in its URL.
const maxAwaited = 50

// afterIndirect waits for the services that a change affects indirectly, and for their callers.
func (w *waiter) afterIndirect(ctx context.Context, a *cli.App, api *client.Client, result client.Result, began time.Time) error {
	if !w.on {
		return nil
	}
	services, err := reach(ctx, api, result.Changes)
	if err != nil {
		return cli.Fail(cli.ExitUnknown, "the change is stored, but the affected proxies could not be determined: %v", err)
	}
	end := time.Now().Add(w.limit)
	for some := range slices.Chunk(services, maxAwaited) {
		for _, callers := range []bool{false, true} {
			// The baseline count of closed connections is no longer known, so don't report any.
			rest, of := waiter{on: true, limit: time.Until(end).Round(time.Second)}, baseline{services: some, callers: callers, quiet: true, closed: ^uint64(0), time: began}
			if err := rest.wait(ctx, a, api, result.Position, of); err != nil {
				return err
			}
		}
	}
	return nil
}

// reach returns the services that changes affect indirectly: the destinations of intentions that use a changed label or JWT
// provider, the gateways that use a changed JWT provider, the services in a changed namespace that is or was in observe mode, and
// the destinations of changed intentions whose source is a label or whose destination is a wildcard.
func reach(ctx context.Context, api *client.Client, changes []client.Change) (services []catalog.Name, err error) {
	var patterns, labels, providers, targets []string
	for _, c := range changes {
		var spec struct {
			Source, Destination string
			Observe             any
		}
		_, _ = json.Unmarshal(c.Before, &spec), json.Unmarshal(c.After, &spec) // either may be absent
		switch key, _ := intentions.ParseKey(spec.Source, spec.Destination); {
		case c.Kind == client.KindLabel:
			labels, targets = append(labels, intentions.LabelPrefix+c.Name), append(targets, string(c.Kind)+"/"+c.Name)
		case c.Kind == client.KindJWTProvider:
			providers, targets = append(providers, c.Name), append(targets, string(c.Kind)+"/"+c.Name)
		case c.Kind == client.KindNamespace && spec.Observe != nil:
			patterns = append(patterns, c.Name+"/*")
		case key.Label() != "", key.Destination == "*":
			patterns = append(patterns, spec.Destination)
		}
	}
	items, err := cli.ListReferring(ctx, api, client.KindIntention, targets)
	if err != nil {
		return nil, err
	}
	for _, item := range items {
		var i intentions.Intention
		if json.Unmarshal(item.Spec, &i) == nil && (slices.Contains(labels, i.Source) ||
			slices.ContainsFunc(i.Providers(), func(name string) bool { return slices.Contains(providers, name) })) {
			patterns = append(patterns, i.Destination)
		}
	}
	gateways, err := gatewaysOf(ctx, api, providers)
	if err != nil {
		return nil, err
	}
	return covered(ctx, api, append(patterns, gateways...))
}

// gatewaysOf returns the ingress gateways that verify tokens from any of the JWT providers.
func gatewaysOf(ctx context.Context, api *client.Client, providers []string) (names []string, err error) {
	if len(providers) == 0 {
		return nil, nil
	}
	list, err := api.List(ctx, client.KindGateway, client.Selection{})
	if err != nil {
		return nil, err
	}
	for _, item := range list.Items {
		var g gateway.Gateway
		if json.Unmarshal(item.Spec, &g) == nil && slices.ContainsFunc(g.Providers(), func(name string) bool { return slices.Contains(providers, name) }) {
			names = append(names, serviceOf(item.Ref).String())
		}
	}
	return names, nil
}

// covered returns the services that match the patterns. It queries the servers only if there are wildcards.
func covered(ctx context.Context, api *client.Client, patterns []string) (services []catalog.Name, err error) {
	for _, pattern := range slices.Compact(slices.Sorted(slices.Values(patterns))) {
		if name, err := catalog.ParseName(pattern); err == nil {
			services = append(services, name)
			continue
		}
		if catalog.CheckPattern(pattern) != nil {
			continue
		}
		list, err := api.List(ctx, client.KindService, client.Selection{Namespace: strings.TrimRight(pattern, "/*")})
		if err != nil && client.CodeOf(err) != client.CodeNotFound { // the change may have deleted the namespace
			return nil, err
		}
		for _, item := range list.Items {
			services = append(services, serviceOf(item.Ref))
		}
	}
	slices.SortFunc(services, catalog.Name.Compare)
	return slices.Compact(services), nil
}
