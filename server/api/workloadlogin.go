package api

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/attest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/ownership"
	"github.com/meshd/meshd/server/state"
)

// maxWorkloadTokens is the maximum number of tokens per workload identity. A further login revokes the oldest. Nomad logs in again when a
// response is lost or its client restarts.
const maxWorkloadTokens = 4

// maxWorkloadLogin is the maximum request size in bytes. It has room for the largest token that package attest accepts, because
// GitLab can list 200 groups in one.
const maxWorkloadLogin = attest.MaxDocument + 1<<10

// workloadLogins exchanges Nomad workload identities and CI jobs' identity tokens for API tokens.
type workloadLogins struct{ api *API }

func (l workloadLogins) login(c *call) (any, error) {
	req, err := body[client.WorkloadLogin](c, "login")
	if client.CodeOf(err) == client.CodeTooLarge {
		return nil, &client.Error{
			Code: client.CodeTooLarge, Message: fmt.Sprintf("the identity token exceeds %d KiB", attest.MaxDocument>>10),
			Next: "configure its issuer to send fewer claims, such as GitLab's groups_direct",
		}
	}
	if err != nil {
		return nil, err
	}
	rule, err := l.rule(c, req.Rule)
	if err != nil {
		return nil, err
	}
	c.what.Name = req.Rule
	issue := l.nomadToken
	if rule.Value.ForPipelines() {
		issue = l.pipelineToken
	}
	t, secret, err := issue(c, rule.Value, req.JWT)
	if errors.Is(err, attest.ErrIssuerUnavailable) {
		e := &client.Error{Code: client.CodeUnavailable, Message: fmt.Sprintf("join rule %s: %v", req.Rule, err)}
		if nomad := rule.Value.Nomad; nomad != nil && nomad.Cluster == "" {
			e.Next = "add Nomad to server.hcl, and set nomad.cluster in the rule"
		}
		return nil, e
	}
	if err != nil { // the cause may quote input from an unauthenticated client
		c.detail = fmt.Sprintf("join rule %s rejected the workload identity: %.400s", req.Rule, strings.ToValidUTF8(err.Error(), "?"))
		return nil, &client.Error{Code: client.CodePermission, Message: c.detail}
	}
	c.who = t.Identity(t.Created, l.api.cfg.State.Snapshot().Access())
	c.what.Verb, c.what.Name, c.detail = acl.Write, t.Accessor, "join rule "+req.Rule
	if t.Workload != nil {
		c.detail = "allocation " + t.Workload.Allocation + ", " + c.detail
	}
	hash := acl.Hash([]byte(secret))
	return l.api.accounted(route{verb: acl.Write, handle: func(c *call) (any, error) {
		pos, err := l.api.cfg.State.Update(c.Context(), func(tx *state.Tx) error {
			if now, _ := state.JoinRules.Get(tx, req.Rule); now.Revision != rule.Revision {
				return &client.Error{Code: client.CodeUnavailable, Message: "join rule " + req.Rule + " just changed", Next: "try again"}
			}
			if t.Pipeline != nil {
				return storePipelineLogin(tx, hash, t)
			}
			forgetWorkloadTokens(tx, t.Workload)
			return state.Tokens.Put(tx, hash, t)
		})
		c.revision = pos.Revision
		return client.NewToken{Token: describeToken(t, t.Created), Secret: secret}, err
	}})(c)
}

// rule returns the named join rule, if it allows logins.
func (l workloadLogins) rule(c *call, name string) (state.Record[catalog.JoinRule], error) {
	var rule state.Record[catalog.JoinRule]
	if catalog.CheckLabel(name) != nil { // don't echo the value: it may be the identity
		return rule, apierr.BadField("rule", "must be the name of a join rule: 1 to 63 lowercase letters, digits or hyphens")
	}
	select {
	case <-l.api.cfg.State.Ready():
	default:
		return rule, errNotLoaded()
	}
	s := l.api.cfg.State.Snapshot()
	rule, ok := state.JoinRules.Get(s, name)
	if !ok { // it may have been written on another server a moment ago
		if s = l.api.newer(c.Context(), s); s != nil {
			rule, ok = state.JoinRules.Get(s, name)
		}
	}
	if !ok || rule.Err != nil || rule.Value.Login == nil || rule.Value.Nomad == nil && rule.Value.JWT == nil {
		return rule, &client.Error{
			Code: client.CodePermission, Message: fmt.Sprintf("there is no join rule %s that allows logins", name),
			Next: "create one with that name and a login block (see docs/reference/joining.md)",
		}
	}
	return rule, nil
}

// nomadToken verifies a workload identity, and returns the token that the rule grants to it.
func (l workloadLogins) nomadToken(c *call, rule catalog.JoinRule, jwt string) (t acl.Token, secret string, err error) {
	v, err := l.api.proofs.NomadLogin(c.Context(), *rule.Nomad, l.api.cfg.Nomad, jwt)
	if err != nil {
		return t, "", err
	}
	w := &acl.Workload{Rule: rule.Name, Cluster: rule.Nomad.Cluster, NomadNamespace: v.Namespace, Allocation: v.Allocation}
	if w.Namespaces, err = rule.LoginNamespaces(v.Claims); err != nil {
		return t, "", err
	}
	claim := func(name string) string { return strings.Join(v.Claims[name], ",") }
	w.Task = claim("nomad_task")
	what := fmt.Sprintf("task %.40q", w.Task)
	if name := claim("nomad_service"); name != "" {
		w.Service = consul.Label(name)
		what = "service " + w.Service
	}
	description := fmt.Sprintf("%s in Nomad allocation %.8s of job %.40q", what, w.Allocation, claim("nomad_job_id"))
	if catalog.CheckDescription(description) != nil {
		description = "Nomad workload"
	}
	t, secret = acl.NewToken("", description, l.api.cfg.Now())
	t.Workload, t.Generated, t.CreatedBy = w, true, "join_rule:"+rule.Name
	return t, secret, nil
}

// forgetWorkloadTokens makes room for another token of a workload by removing its oldest ones.
func forgetWorkloadTokens(tx *state.Tx, w *acl.Workload) {
	own := map[string]acl.Token{}
	for hash, rec := range state.Tokens.All(tx) {
		if w.SameIdentity(rec.Value.Workload) {
			own[hash] = rec.Value
		}
	}
	gone := oldestBeyond(own, maxWorkloadTokens)
	for _, hash := range gone[:min(len(gone), maxForgotten)] {
		state.Tokens.Delete(tx, hash)
	}
}

// bearerIdentity is like Token.Identity, but lets a workload write its service wherever that doesn't belong to another team.
func bearerIdentity(s *state.Snapshot, token acl.Token, now time.Time) acl.Identity {
	who := token.Identity(now, s.Access())

	workload := token.Workload
	if !who.Workload || workload.Service == "" {
		return who
	}

	var owned []string

	for _, namespace := range workload.Namespaces {
		service := catalog.Name{Namespace: namespace, Name: workload.Service}
		if ownership.MayWrite(s, service, workload.NomadNamespace, workload.Allocation) {
			owned = append(owned, namespace)
		}
	}

	who.Rights = workload.Rights(s.Access(), owned)

	return who
}

func describeWorkload(w *acl.Workload) *client.Workload {
	if w == nil {
		return nil
	}
	return &client.Workload{
		Rule: w.Rule, Allocation: w.Allocation, NomadNamespace: w.NomadNamespace, Service: w.Service, Namespaces: w.Namespaces,
	}
}
