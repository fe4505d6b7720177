package api

import (
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/discovery"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// testPaths tests the paths that an adoption step would use. It needs the permission that all steps past seen have in common.
func (d discoverer) testPaths(c *call) (any, error) {
	request, err := body[client.PathTestRequest](c, "path test")
	if err != nil {
		return nil, err
	}

	switch {
	case request.Service.IsZero():
		return nil, apierr.BadField("service", "is required")
	case len(request.Paths) > client.MaxTestedPaths:
		return nil, apierr.BadField("paths", "has %d entries, but the limit is %d", len(request.Paths), client.MaxTestedPaths)
	}

	scope := resource.ServiceScope(request.Service)
	if err := c.authorize(acl.Write, acl.Intention, scope); err != nil {
		return nil, err
	}
	if err := c.authorize(acl.Read, acl.Service, scope); err != nil {
		return nil, err
	}

	leave, err := d.api.discoveries.Enter(c.Context(), fair.OwnerOf(c.Context()).Group)
	if err != nil {
		return nil, memoryError(err)
	}
	defer leave()

	snapshot, reader := d.api.cfg.State.Snapshot(), discoveryReader(c)
	tester := discovery.PathTester{
		Discover: func(query discovery.Query) (map[string]discovery.Response, error) {
			input, err := d.fetch(c, query)
			return input.Responses, err
		},
		Resolve: func(path client.CallPath) (catalog.Instance, string) {
			if path.Caller.IsZero() || !reader.Service(path.Caller) || !snapshot.Runs(path.From, path.Caller) {
				return catalog.Instance{}, "the caller is not registered on that node, or you may not read it"
			}

			return pathDestination(snapshot, request.Service, path)
		},
	}

	result, err := tester.Test(request)
	if err != nil {
		return nil, memoryError(err)
	}

	return result, nil
}

// pathDestination returns the instance at the end of a path, or the reason that a test would say nothing about the path.
func pathDestination(snapshot *state.Snapshot, service catalog.Name, path client.CallPath) (catalog.Instance, string) {
	for key, instance := range snapshot.InstancesOf(service) {
		if key.Node != path.To || instance.Value.ID != path.Instance {
			continue
		}

		current, reason := availability.Of(explain.InstanceStatus(snapshot, key))
		if current != availability.Serving {
			return catalog.Instance{}, fmt.Sprintf("the instance on %s is not serving: %s", key.Node, reason)
		}

		return instance.Value, ""
	}

	return catalog.Instance{}, "the instance is not registered"
}
