package api

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/dangling"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/state"
)

func (a *API) createJoinToken(c *call) (any, error) {
	req, err := body[client.JoinTokenRequest](c, "join token")
	if err != nil {
		return nil, err
	}
	if err := req.Validate(); err != nil {
		return nil, apierr.Invalid("join token", err)
	}
	if err := c.authorize(acl.Write, acl.JoinTokens, resource.NamedScope(req.Names())); err != nil {
		return nil, err
	}
	if err := resource.MayGive(c.who, req.Services); err != nil {
		return nil, err
	}
	c.what = acl.Request{Verb: acl.Write, Resource: acl.JoinTokens, Name: req.Names()}
	bundle, err := a.cfg.Authority.Roots(c.Context())
	if err != nil {
		return nil, err
	}
	rec, secret, err := newJoinToken(req, a.cfg.Now())
	if err != nil {
		return nil, err
	}
	rec.Sponsor, rec.CreatedBy, rec.Parent = resource.SponsorOf(a.cfg.State.Snapshot(), c.who), c.who.String(), c.accessor()
	token := ca.JoinToken{Servers: a.cfg.Addresses(), Roots: bundle.Hash(a.cfg.Info.TrustDomain), Secret: ca.NewSecret(secret)}
	rec.Roots = token.Roots.String()
	text, err := token.Encode()
	if err != nil {
		return nil, err
	}
	pos, err := a.cfg.State.Update(c.Context(), func(tx *state.Tx) error {
		if req.NewNode {
			if err := refuseUsedName(tx, req); err != nil {
				return err
			}
		}
		// An existing node record, not the token, determines what the node may run.
		if node, ok := state.Nodes.Get(tx, req.Node); ok {
			if err := cmp.Or(resource.MayGive(c.who, node.Value.Services), refuseWiderNode(node.Value, req.Services)); err != nil {
				return err
			}
		}
		return cmp.Or(c.stillValid(tx), state.JoinTokens.Put(tx, acl.Hash(secret), rec))
	})
	if err != nil {
		return nil, err
	}
	c.revision, c.detail = pos.Revision, "created join token "+rec.Accessor
	if rec.Reusable() {
		c.detail += fmt.Sprintf(", reusable %d times until %s, for services %s", rec.MaxUses, rec.Expires.Format(time.RFC3339), apierr.SomeOf(rec.Services))
	}
	s := a.cfg.State.Snapshot()
	warnings, codes := joinWarnings(s, req)
	for _, finding := range dangling.New(s, a.cfg.Info.TrustDomain, c.who).Check(catalog.Node{Services: req.Services}) {
		warnings = append(warnings, finding.String())
	}

	return client.JoinToken{
		Token: text, Expires: rec.Expires, Accessor: rec.Accessor, NodeRevoked: state.NodeRevoked(s, req.Node),
		Warnings: warnings, WarningCodes: codes,
	}, nil
}

// refuseUsedName rejects a one-time token that no new host could join with.
func refuseUsedName(tx *state.Tx, req client.JoinTokenRequest) error {
	if req.Reusable() || req.Replace {
		return nil
	}

	var problem string

	switch _, joined := state.NodeStatuses.Get(tx, req.Node); {
	case state.NodeRevoked(tx.Snapshot(), req.Node):
		problem = "is revoked"
	case joined:
		problem = "has already joined"
	default:
		return nil
	}

	return &client.Error{
		Code: client.CodeConflict, Message: fmt.Sprintf("node %s %s, so no token was created", req.Node, problem),
		Next: "choose another name, or create a token that replaces its host",
	}
}

// refuseWiderNode rejects a token whose host could run a service that the request doesn't list.
func refuseWiderNode(node catalog.Node, requested []string) error {
	if len(requested) == 0 {
		return nil
	}

	extra := acl.NotGranted(requested, node.Services)
	if extra == "" {
		return nil
	}

	return &client.Error{
		Code:    client.CodeConflict,
		Message: fmt.Sprintf("node %s already exists and is allowed to run %s, which the token's services don't include", node.Name, extra),
		Next: fmt.Sprintf("run %s first, or omit the services to keep the node as it is",
			shell.Command("meshctl nodes deny %s %s", node.Name, extra)),
	}
}

// newJoinToken returns the record and the secret for a valid request.
func newJoinToken(req client.JoinTokenRequest, now time.Time) (acl.JoinToken, []byte, error) {
	ttl := req.TTL.Std()
	if req.Reusable() {
		ttl = 0 // the limit for one-time tokens doesn't apply
	}
	t, secret, err := acl.NewJoinToken(req.Node, req.Services, ttl, req.Replace, now)
	if req.Reusable() {
		t.Expires = t.Created.Add(req.TTL.Std())
	}
	t.NamePrefix, t.MaxUses, t.Takeover, t.ForgetAfter = req.NamePrefix, req.MaxUses, req.Takeover, req.ForgetAfter
	return t, secret, err
}

// joinWarnings returns warnings about what the token will not do, and their codes.
func joinWarnings(s *state.Snapshot, req client.JoinTokenRequest) (warnings []string, codes map[string]string) {
	if req.Reusable() {
		return nil, nil
	}
	switch _, joined := state.NodeStatuses.Get(s, req.Node); {
	case state.NodeRevoked(s, req.Node) && req.Replace:
		warnings = append(warnings, fmt.Sprintf("node %s is revoked: this token allows a host to join under that name again, so keep it away from the revoked host", req.Node))
	case state.NodeRevoked(s, req.Node):
		warnings = append(warnings, fmt.Sprintf("node %s is revoked: no host can join with this token unless it is created with --replace", req.Node))
	case s.Forgotten(req.Node):
		warnings = append(warnings, fmt.Sprintf("node %s was forgotten, but its host may still be running: it can't rejoin once another host has used this token", req.Node))
	case joined && !req.Replace:
		warnings = append(warnings, fmt.Sprintf("node %s has already joined: no other host can join with this token unless it is created with --replace", req.Node))
		codes = map[string]string{warnings[0]: causes.WarningNodeJoined}
	}
	node, exists := state.Nodes.Get(s, req.Node)
	switch {
	case !exists && len(req.Services) == 0:
		warnings = append(warnings, fmt.Sprintf("node %s is not allowed to run any services: "+
			"create a token that lists the allowed services (in meshctl, use --services), or apply a node resource with services later", req.Node))
	case exists && len(req.Services) > 0 && !slices.Equal(node.Value.Services, req.Services):
		warnings = append(warnings, fmt.Sprintf("node %s already exists and is allowed to run %s: the token's services are ignored; apply the node resource to change them",
			req.Node, cmp.Or(strings.Join(node.Value.Services, ", "), "nothing")))
	}
	return warnings, codes
}

// joinTokens lists the join tokens that the caller may see.
func (a *API) joinTokens(c *call) (any, error) {
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	node := c.URL.Query().Get("node")
	host, _ := state.HostOf(s, node)
	admitted, rootState := admittedByToken(s), pki.RootStates(s, a.cfg.Now())
	issuers := newCreators(s, a.cfg.Now())
	out := client.JoinTokens{Position: s.Position(), Tokens: []client.JoinTokenInfo{}}
	for _, rec := range state.JoinTokens.All(s) {
		t := rec.Value
		selected := node == "" || t.Node == node || t.Accessor == host.Origin.Token
		if selected && rec.Err == nil && !t.IsProof() && mayManageJoinToken(c, s, acl.Read, t) == nil {
			info := joinTokenInfo(s, t, admitted[t.Accessor], a.cfg.Now())
			info.RootState = rootState(t)
			info.CreatorState = issuers.stateOf(t)
			out.Tokens = append(out.Tokens, info)
		}
	}
	slices.SortFunc(out.Tokens, func(x, y client.JoinTokenInfo) int {
		return cmp.Or(cmp.Compare(x.Node, y.Node), x.Created.Compare(y.Created))
	})
	return out, nil
}

// admittedByToken returns the nodes that each join token admitted, including forgotten ones, by accessor.
func admittedByToken(s *state.Snapshot) map[string][]string {
	all := map[string][]string{}
	for node, identity := range state.NodeIdentities.All(s) {
		if accessor := identity.Value.Origin.Token; accessor != "" && s.Has(state.Nodes.Path(node)) {
			all[accessor] = append(all[accessor], node)
		}
	}
	for node, forgotten := range state.ForgottenNodes.All(s) {
		if accessor := forgotten.Value.Identity.Origin.Token; accessor != "" && s.Forgotten(node) {
			all[accessor] = append(all[accessor], node)
		}
	}
	return all
}

// mayManageJoinToken requires the verb for the token's node name. Teams may share names, so unless the caller created
// the token, it also requires the verb for every service that the host could run.
func mayManageJoinToken(c *call, s *state.Snapshot, verb acl.Verb, t acl.JoinToken) error {
	if err := c.authorize(verb, acl.JoinTokens, resource.NamedScope(t.Names())); err != nil || t.CreatedBy == c.who.String() {
		return err
	}
	node, _ := state.Nodes.Get(s, t.Node)
	for _, pattern := range slices.Concat(t.Services, node.Value.Services) {
		if err := c.authorize(verb, acl.Service, acl.WriteServices(pattern)); err != nil {
			return err
		}
	}
	return nil
}

func joinTokenInfo(s *state.Snapshot, t acl.JoinToken, admitted []string, now time.Time) client.JoinTokenInfo {
	out := client.JoinTokenInfo{
		Accessor: t.Accessor, State: client.JoinTokenExpired, Node: t.Node, Services: t.Services, Replace: t.Replace,
		Created: t.Created, CreatedBy: t.CreatedBy, Expires: t.Expires, Used: t.Used,
		NamePrefix: t.NamePrefix, MaxUses: t.MaxUses, Uses: t.Uses, Takeover: t.Takeover, ForgetAfter: t.ForgetAfter,
	}
	switch {
	case t.Used != nil, t.Reusable() && t.Uses >= t.MaxUses:
		out.State = client.JoinTokenUsed
	case t.Pending(now) && t.Reusable():
		out.State = client.JoinTokenActive
	case t.Pending(now):
		out.State = client.JoinTokenUnused
	}
	for _, node := range admitted {
		switch {
		case !t.Reusable():
		case s.Forgotten(node):
			out.Forgotten = append(out.Forgotten, node)
		default:
			out.Nodes = append(out.Nodes, node)
		}
	}
	return out
}

func (a *API) revokeJoinToken(c *call) (any, error) {
	accessor := c.PathValue("accessor")
	var out client.JoinTokenInfo
	pos, err := a.cfg.State.Update(c.Context(), func(tx *state.Tx) error {
		for hash, rec := range state.JoinTokens.All(tx) {
			t := rec.Value
			if t.Accessor != accessor || t.IsProof() || mayManageJoinToken(c, tx.Snapshot(), acl.Read, t) != nil {
				continue
			}
			c.what = acl.Request{Verb: acl.Write, Resource: acl.JoinTokens, Name: t.Names()}
			if err := mayManageJoinToken(c, tx.Snapshot(), acl.Write, t); err != nil {
				return err
			}
			if state.RevokeJoinTokens(tx, []string{hash}) == 0 {
				return &client.Error{
					Code: client.CodeConflict, Message: fmt.Sprintf("join token %s can't be revoked: a host used it at %s", accessor, t.Used.Format(time.RFC3339)),
					Next: "if that host isn't yours, run " + shell.Command("meshctl ca revoke node %s", t.Node),
				}
			}
			out = joinTokenInfo(tx.Snapshot(), t, admittedByToken(tx.Snapshot())[accessor], a.cfg.Now())
			return nil
		}
		return &client.Error{
			Code: client.CodeNotFound, Message: fmt.Sprintf("join token %s does not exist", a.conceal(accessor)),
			Next: "join tokens are identified by their accessor: meshctl token join list",
		}
	})
	if err != nil {
		return nil, err
	}
	c.revision, c.detail = pos.Revision, "revoked join token "+accessor
	return out, nil
}
