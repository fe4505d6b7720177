package api

import (
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
)

// A datacenterAligner finds and removes the differences between local callers and the callers in other datacenters.
type datacenterAligner struct{ api *API }

// differences responds from this server's local state, because its findings are only advice.
func (d datacenterAligner) differences(c *call) (any, error) {
	return d.api.resources.Differences(d.api.cfg.State.Snapshot(), c.caller()), nil
}

func (d datacenterAligner) align(c *call) (any, error) {
	req, err := body[client.AlignRequest](c, "align request")
	if err != nil {
		return nil, err
	}

	scope, err := intentions.ParseKey(req.Source, req.Destination)
	if err != nil {
		return nil, apierr.Invalid("align request", err)
	}

	if err := c.authorize(acl.Write, acl.Intention, acl.Request{Namespace: scope.DestinationNamespace, Name: scope.Destination}); err != nil {
		return nil, err
	}

	// A stale snapshot could copy an allow that was just revoked.
	if _, err := d.api.cfg.State.Fresh(c.Context()); err != nil {
		return nil, err
	}

	return d.api.transact(c, "align", req.DryRun, func(t *resource.Transaction) error { return t.Align(scope) })
}
