package api

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func (a *API) createJoinToken(c *call) (any, error) {
	req, err := body[client.JoinTokenRequest](c, "join token")
	if err != nil {
		return nil, err
	}
	if err := (catalog.Node{Name: req.Node, Services: req.Services}).Validate(); err != nil {
		return nil, invalid("join token", err)
	}
	if err := c.authorize(acl.Write, acl.JoinTokens, named(req.Node)); err != nil {
		return nil, err
	}
	if err := mayGive(c.who, req.Services); err != nil {
		return nil, err
	}
	c.what = acl.Request{Verb: acl.Write, Resource: acl.JoinTokens, Name: req.Node}
	bundle, err := a.cfg.Authority.Roots(c.Context())
	if err != nil {
		return nil, err
	}
	rec, secret, err := acl.NewJoinToken(req.Node, req.Services, time.Duration(req.TTL), req.Replace, a.cfg.Now())
	if err != nil {
		return nil, err
	}
	rec.Sponsor = c.who.Sponsor()
	token := ca.JoinToken{Servers: a.cfg.Addresses(), Roots: bundle.Hash(a.cfg.Info.TrustDomain), Secret: ca.NewSecret(secret)}
	text, err := token.Encode()
	if err != nil {
		return nil, err
	}
	pos, err := a.cfg.State.Update(c.Context(), func(tx *state.Tx) error {
		// If the node has a record, that decides what it may run, not the token.
		if node, ok := state.Nodes.Get(tx, req.Node); ok {
			if err := mayGive(c.who, node.Value.Services); err != nil {
				return err
			}
		}
		return state.JoinTokens.Put(tx, acl.Hash(secret), rec)
	})
	if err != nil {
		return nil, err
	}
	c.revision = pos.Revision
	return client.JoinToken{Token: text, Expires: rec.Expires, Warnings: joinWarnings(a.cfg.State.Snapshot(), req)}, nil
}

// joinWarnings tells what the token will not do.
func joinWarnings(s *state.Snapshot, req client.JoinTokenRequest) []string {
	var warnings []string
	if _, joined := state.NodeStatuses.Get(s, req.Node); joined && !req.Replace {
		warnings = append(warnings, fmt.Sprintf("node %s has joined already: the token admits nobody else without --replace", req.Node))
	}
	node, exists := state.Nodes.Get(s, req.Node)
	switch {
	case !exists && len(req.Services) == 0:
		warnings = append(warnings, fmt.Sprintf("node %s may run no service: give --services, or apply a node with services later", req.Node))
	case exists && len(req.Services) > 0 && !slices.Equal(node.Value.Services, req.Services):
		warnings = append(warnings, fmt.Sprintf("node %s has a record, which may run %s: the token's services are not used; apply the node to change it",
			req.Node, cmp.Or(strings.Join(node.Value.Services, ", "), "nothing")))
	}
	return append(warnings, strangeNamespaces(s, req.Services)...)
}
