package api

import (
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
)

// enforce switches observed intentions to enforced, in one transaction.
func (a *API) enforce(c *call) (any, error) {
	req, err := body[client.EnforceRequest](c, "enforce request")
	if err != nil {
		return nil, err
	}
	source := req.Source
	if source == "" {
		source = "*"
	}
	asked, err := intentions.ParseKey(source, req.Destination)
	if err != nil {
		return nil, apierr.Invalid("enforce request", err)
	}
	asked = asked.In(a.cfg.Info.TrustDomain)
	if err := c.authorize(acl.Write, acl.Intention, acl.Request{Namespace: asked.DestinationNamespace, Name: asked.Destination}); err != nil {
		return nil, err
	}
	s, err := a.cfg.State.Fresh(c.Context())
	if err != nil {
		return nil, err
	}
	if err := resource.CheckNamespace(s, c.who, asked.DestinationNamespace); err != nil {
		return nil, err
	}
	return a.transact(c, "enforce", req.DryRun, func(t *resource.Transaction) error {
		return t.Enforce(req, asked)
	})
}
