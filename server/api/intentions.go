package api

import (
	"cmp"

	"github.com/meshd/meshd/catalog"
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

// applicableIntentions lists the intentions that apply to the calls from a source, to a destination, or both.
func (a *API) applicableIntentions(c *call) (any, error) {
	query := c.URL.Query()

	var problems catalog.Problems
	checkNames(&problems, query, []string{"destination", "max_stale", "source", "stale"})

	if err := problems.Err(); err != nil {
		return nil, apierr.Invalid("request", err)
	}

	key, err := intentions.ParseKey(cmp.Or(query.Get("source"), "*"), cmp.Or(query.Get("destination"), "*"))
	if err != nil {
		return nil, apierr.Invalid("request", err)
	}

	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}

	if c.may(acl.Read, acl.Intention, acl.Request{Namespace: key.DestinationNamespace, Name: key.Destination}) {
		if err := resource.CheckNamespace(s, c.who, key.DestinationNamespace); err != nil {
			return nil, err
		}
	}

	filter := resource.CallFilter{Key: key.In(a.cfg.Info.TrustDomain), AnySource: query.Get("source") == ""}

	return a.resources.ApplicableIntentions(s, c.caller(), filter)
}
