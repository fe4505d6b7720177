package api

import (
	"cmp"
	"encoding/json"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

const (
	// forgetExpired is how long an expired token is retained, so that users can see what happened to it.
	forgetExpired = 7 * 24 * time.Hour
	// maxForgotten is the maximum number of expired tokens removed each time a token is created.
	maxForgotten = 8
)

// records yields a token's records by secret hash: the current secret, and any old ones still retained.
func records(r state.Reader, accessor string) iter.Seq2[string, acl.Token] {
	return func(yield func(string, acl.Token) bool) {
		for hash, rec := range state.Tokens.All(r) {
			if rec.Err == nil && rec.Value.Accessor == accessor && !yield(hash, rec.Value) {
				return
			}
		}
	}
}

// show merges the records of a token's secrets into one token. ok is false if there is no record for the current secret.
func (a *API) show(r state.Reader, accessor string) (out client.Token, rec acl.Token, ok bool) {
	now := a.cfg.Now()
	var old *time.Time
	for _, t := range records(r, accessor) {
		switch {
		case !t.Superseded:
			t = expireIfRevoked(r, t, now)
			out, rec, ok = describeToken(t, now), t, true
		case !t.Expired(now) && (old == nil || t.Expires.After(*old)):
			old = t.Expires
		}
	}
	out.OldSecretUntil = old
	return out, rec, ok
}

func describeToken(t acl.Token, now time.Time) client.Token {
	return client.Token{
		Accessor: t.Accessor, Description: t.Description, Policies: t.Policies, Roles: t.Roles, Created: t.Created, Expires: t.Expires,
		CreatedBy: t.CreatedBy, Rotated: t.Rotated, Expired: t.Expired(now), User: t.User, Groups: t.Groups, Workload: describeWorkload(t.Workload),
		DisplayName: t.DisplayName, ManagedBy: t.ManagedBy, Pipeline: t.PipelineRule(),
	}
}

func (a *API) tokens(c *call) (any, error) {
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	out := client.Tokens{Position: s.Position(), Tokens: []client.Token{}}
	now, old := a.cfg.Now(), map[string]*time.Time{}
	for _, rec := range state.Tokens.All(s) {
		t := rec.Value
		switch {
		case rec.Err != nil || !c.may(acl.Read, acl.Tokens, resource.NamedScope(t.Accessor)):
		case !t.Superseded:
			out.Tokens = append(out.Tokens, describeToken(expireIfRevoked(s, t, now), now))
		case !t.Expired(now) && (old[t.Accessor] == nil || t.Expires.After(*old[t.Accessor])):
			old[t.Accessor] = t.Expires
		}
	}
	for i := range out.Tokens {
		out.Tokens[i].OldSecretUntil = old[out.Tokens[i].Accessor]
	}
	slices.SortFunc(out.Tokens, func(x, y client.Token) int { return cmp.Compare(x.Accessor, y.Accessor) })
	return out, nil
}

func (a *API) token(c *call) (any, error) {
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	out, _, ok := a.show(s, c.PathValue("accessor"))
	if !ok {
		return nil, a.noToken(c, s)
	}
	return out, nil
}

// noToken returns the not-found error for the token named in the URL.
func (a *API) noToken(c *call, r state.Reader) error {
	var have []string
	for _, rec := range state.Tokens.All(r) {
		if rec.Err == nil && c.may(acl.Read, acl.Tokens, resource.NamedScope(rec.Value.Accessor)) {
			have = append(have, rec.Value.Accessor)
		}
	}
	e := apierr.NotFound("token", c.PathValue("accessor"), have)
	if e.Next == "" {
		e.Next = "tokens are identified by their accessor: meshctl token list"
	}
	return e
}

// writtenTokenRequest is a token request that is also checked as it was written.
type writtenTokenRequest client.TokenRequest

// ValidateJSON rejects a ttl of null or 0, as from an unset variable, which would create a token that never expires.
func (r writtenTokenRequest) ValidateJSON(raw []byte) error {
	var written struct {
		TTL json.RawMessage `json:"ttl"`
	}
	if json.Unmarshal(raw, &written) == nil && len(written.TTL) > 0 && r.TTL == 0 {
		return &catalog.FieldError{Field: "ttl", Problem: "is empty or 0, which is the same as omitting it: set a value, or remove the field"}
	}

	return nil
}

func (a *API) createToken(c *call) (any, error) {
	written, err := body[writtenTokenRequest](c, "token")
	if err != nil {
		return nil, err
	}
	req := client.TokenRequest(written)
	now := a.cfg.Now().UTC()
	t, secret := acl.NewToken("", req.Description, now)
	secret, hash, err := secretOf(req.Secret, secret)
	if err != nil {
		return nil, err
	}
	t.Policies, t.Roles, t.CreatedBy = req.Policies, req.Roles, c.who.String()
	namespacePolicies, err := resource.NamespacePolicies(req)
	if err != nil {
		return nil, err
	}
	for _, policy := range namespacePolicies {
		if !slices.Contains(t.Policies, policy.Name) {
			t.Policies = append(t.Policies, policy.Name)
		}
	}
	t.Parent, t.Generated, t.ManagedBy = c.accessor(), req.Secret == "", toolOf(c)
	t.FromPipeline = c.who.FromPipeline
	if err := t.Validate(); err != nil {
		return nil, apierr.Invalid("token", err)
	}
	if t.Expires, err = expiry(c.who, now, time.Duration(req.TTL)); err != nil {
		return nil, err
	}
	fresh := t
	var warnings, created []string
	pos, err := a.cfg.State.Update(c.Context(), func(tx *state.Tx) (err error) {
		t, created = fresh, nil
		for _, policy := range namespacePolicies {
			isNew, err := policy.Ensure(tx, c.who)
			if err != nil {
				return err
			}
			if isNew {
				created = append(created, policy.Name)
			}
		}
		if err := cmp.Or(c.stillValid(tx), resource.MayHold(tx, c.who, t)); err != nil {
			return err
		}
		if warnings, err = claimSecret(tx, hash, c.URL.Query().Get("handover")); err != nil {
			return err
		}
		if old, ok := state.Tokens.Get(tx, hash); ok {
			if t = old.Value; old.Err == nil && repeats(t, fresh, now) {
				return nil
			}
			return taken()
		}
		trimRevokedSecrets(tx)
		return cmp.Or(forgetTokens(tx, now), state.Tokens.Put(tx, hash, t))
	})
	if err != nil {
		return nil, err
	}
	c.what.Name, c.revision = t.Accessor, pos.Revision
	if len(created) > 0 {
		c.detail = "also created policy " + strings.Join(created, ", ")
	}
	return client.NewToken{Token: describeToken(t, now), Secret: secret, Warnings: warnings}, nil
}

// maxSecret limits the length of a caller-supplied secret.
const maxSecret = 256

// secretOf returns the secret to show in the response, and the hash to store. A caller-supplied secret is never echoed, even in errors.
func secretOf(chosen, made string) (shown, hash string, err error) {
	switch {
	case chosen == "":
		return made, acl.Hash([]byte(made)), nil
	case len(chosen) > maxSecret:
		return "", "", apierr.BadField("secret", "too long: %d characters (maximum %d)", len(chosen), maxSecret)
	}
	if err := acl.CheckSecret(chosen); err != nil {
		return "", "", apierr.BadField("secret", "%v", err)
	}
	return "", acl.Hash([]byte(chosen)), nil
}

// repeats reports whether a request is a retry of the one that created the token.
func repeats(old, again acl.Token, now time.Time) bool {
	return !old.Superseded && !old.Expired(now) && old.CreatedBy == again.CreatedBy && old.Description == again.Description &&
		slices.Equal(old.Policies, again.Policies) && slices.Equal(old.Roles, again.Roles)
}

func taken() error {
	return &client.Error{
		Code: client.CodeConflict, Message: "this secret is or was used by another token",
		Next: "choose a different secret; to see which token uses this one, call GET /v1/whoami with it",
	}
}

// updateToken updates all of a token's records, so that its old secrets never have more permissions than the current one.
func (a *API) updateToken(c *call) (any, error) {
	req, err := body[client.TokenUpdate](c, "token")
	if err != nil {
		return nil, err
	}
	force, err := boolParameter(c.URL.Query(), "force")
	if err != nil {
		return nil, err
	}
	now := a.cfg.Now().UTC()
	var out client.Token
	pos, err := a.cfg.State.Update(c.Context(), func(tx *state.Tx) error {
		_, t, ok := a.show(tx, c.PathValue("accessor"))
		if !ok {
			return a.noToken(c, tx)
		}
		if err := changeable(t, now); err != nil {
			return err
		}
		if err := resource.MayHold(tx, c.who, t); err != nil {
			return err // callers can't change a token more privileged than their own
		}
		was := t
		t.Description, t.Policies, t.Roles = req.Description, req.Policies, req.Roles
		t.ManagedBy = cmp.Or(toolOf(c), t.ManagedBy)
		if err := t.Validate(); err != nil {
			return apierr.Invalid("token", err)
		}
		if err := resource.MayHold(tx, c.who, t); err != nil {
			return err
		}
		if req.TTL != 0 {
			if t.Expires, err = expiry(c.who, now, time.Duration(req.TTL)); err != nil {
				return err
			}
		}
		if !force && a.lastAdmin(tx, was) && !a.admin(tx, t) {
			return last(was)
		}
		for hash, rec := range records(tx, t.Accessor) {
			next := t
			if rec.Superseded {
				next.Superseded, next.Expires, next.Rotated, next.Generated = true, rec.Expires, rec.Rotated, rec.Generated
				next.FromPipeline = rec.FromPipeline
			}
			if err := state.Tokens.Put(tx, hash, next); err != nil {
				return err
			}
		}
		out = describeToken(t, now)
		return nil
	})
	if err != nil {
		return nil, err
	}
	c.revision = pos.Revision
	if shown, _, ok := a.show(a.cfg.State.Updated(c.Context()), out.Accessor); ok {
		out = shown
	}
	return out, nil
}

// changeable rejects expired tokens and login tokens. Anyone who obtained a new secret for a login could impersonate the user.
func changeable(t acl.Token, now time.Time) error {
	switch {
	case t.Expired(now):
		return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("token %s has expired", t.Label()), Next: "create a new token"}
	case t.User != "":
		return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("token %s is a user's login session", t.Label()), Next: "it can only be deleted"}
	case t.Pipeline != nil:
		return &client.Error{
			Code: client.CodeConflict, Message: fmt.Sprintf("token %s is a pipeline's login", t.Label()),
			Next: "it can only be deleted",
		}
	case t.Workload != nil:
		return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("token %s belongs to a Nomad workload", t.Label()), Next: "it can only be deleted"}
	default:
		return nil
	}
}

func last(t acl.Token) error {
	return &client.Error{
		Code: client.CodeConflict, Message: fmt.Sprintf("token %s is the last token with full access", t.Label()),
		Next: "create another admin token first, or a server's admin socket will be the only way to get admin access (to accept that, use --force in meshctl)",
	}
}

// expiry returns when a new token expires, which can't be after its creator's token expires.
func expiry(who acl.Identity, now time.Time, ttl time.Duration) (*time.Time, error) {
	var ends *time.Time
	switch {
	case ttl < 0:
		return nil, apierr.BadField("ttl", "must not be negative, got %v", ttl)
	case ttl > 0:
		t := now.Add(ttl)
		ends = &t
	case who.Pipeline != "": // a job that used to have a stored token would create one that expires unnoticed
		return nil, apierr.BadField("ttl", "missing: a token cannot outlive the pipeline's login, which expires at %s: "+
			"set a TTL that ends before then, or create long-lived tokens outside the pipeline",
			who.Expires.UTC().Format(time.RFC3339))
	case !who.Expires.IsZero():
		t := who.Expires.UTC()
		ends = &t
	}
	return ends, outlives(who, ends)
}

func outlives(who acl.Identity, ends *time.Time) error {
	if !who.Outlives(ends) {
		return nil
	}
	return fmt.Errorf("%w: %s expires at %s and cannot create a token that outlives it: "+
		"use a shorter TTL, a longer-lived token, or sudo meshctl on a server",
		acl.ErrDenied, who.Describe(), who.Expires.UTC().Format(time.RFC3339))
}

// forgetTokens removes some tokens that expired long ago. Expiry is not a revocation, so only a secret that was rotated away leaves a tombstone.
func forgetTokens(tx *state.Tx, now time.Time) error {
	limit := tx.Size() + maxForgotten
	for hash, rec := range state.Tokens.All(tx) {
		switch t := rec.Value; {
		case tx.Size() >= limit:
			return nil
		case rec.Err != nil || !t.Expired(now.Add(-forgetExpired)):
		case !t.Superseded:
			state.Tokens.Delete(tx, hash)
		default:
			if err := revokeSecret(tx, hash, t, *t.Expires, ""); err != nil {
				return err
			}
		}
	}
	return nil
}

func (a *API) rotateToken(c *call) (any, error) {
	req, err := optionalBody[client.RotateRequest](c, "rotation")
	if err != nil {
		return nil, err
	}
	grace := time.Duration(req.Grace)
	if grace < 0 || grace > acl.MaxGrace {
		return nil, apierr.BadField("grace", "%v is out of range: must be between 0 and %v", grace, acl.MaxGrace)
	}
	now := a.cfg.Now().UTC()
	secret, hash, err := secretOf(req.Secret, acl.NewSecret())
	if err != nil {
		return nil, err
	}
	var out client.Token
	pos, err := a.cfg.State.UpdateAtAnySize(c.Context(), func(tx *state.Tx) error {
		_, t, ok := a.show(tx, c.PathValue("accessor"))
		if !ok {
			return a.noToken(c, tx)
		}
		if err := changeable(t, now); err != nil {
			return err
		}
		if err := resource.MayHold(tx, c.who, t); err != nil {
			return err
		}
		if err := cmp.Or(c.stillValid(tx), outlives(c.who, t.Expires)); err != nil {
			return err
		}
		if _, err := claimSecret(tx, hash, ""); err != nil {
			return err
		}
		if old, ok := state.Tokens.Get(tx, hash); ok {
			if old.Err == nil && old.Value.Accessor == t.Accessor && !old.Value.Superseded {
				out = describeToken(t, now) // a retry of the same request
				return nil
			}
			return taken()
		}
		if err := retire(tx, t.Accessor, now, grace); err != nil {
			return err
		}
		trimRevokedSecrets(tx)
		t.Rotated, t.Generated = &now, req.Secret == ""
		t.FromPipeline = c.who.FromPipeline
		out = describeToken(t, now)
		return state.Tokens.Put(tx, hash, t)
	})
	if err != nil {
		return nil, err
	}
	c.revision = pos.Revision
	if shown, _, ok := a.show(a.cfg.State.Updated(c.Context()), out.Accessor); ok {
		out = shown
	}
	return client.NewToken{Token: out, Secret: secret}, nil
}

// retire revokes a token's secrets. With a grace period, unexpired secrets stay valid until it ends, unless they expire earlier.
func retire(tx *state.Tx, accessor string, now time.Time, grace time.Duration) error {
	for hash, old := range records(tx, accessor) {
		if grace == 0 || old.Expired(now) {
			if err := revokeSecret(tx, hash, old, now, ""); err != nil {
				return err
			}
			continue
		}
		until := now.Add(grace)
		if old.Expires == nil || until.Before(*old.Expires) {
			old.Expires = &until
		}
		old.Superseded = true
		if err := state.Tokens.Put(tx, hash, old); err != nil {
			return err
		}
	}
	return nil
}

// lastAdmin reports whether a token is the only one with full access.
func (a *API) lastAdmin(tx *state.Tx, t acl.Token) bool {
	if !a.admin(tx, t) {
		return false
	}
	for _, rec := range state.Tokens.All(tx) {
		other := rec.Value
		if rec.Err == nil && !other.Superseded && other.Accessor != t.Accessor && a.admin(tx, other) {
			return false
		}
	}
	return true
}

// admin reports whether a token may do everything. Login tokens don't count, because they expire soon.
func (a *API) admin(tx *state.Tx, t acl.Token) bool {
	return !t.IsSession() && t.Identity(a.cfg.Now(), tx.Snapshot().Access()).Covers(catalog.BuiltinPolicies()[0].Rules[0])
}

func (a *API) whoami(c *call) (any, error) {
	out := client.Whoami{
		Subject: c.who.Subject.String(), Server: a.cfg.Info.Server, TrustDomain: a.cfg.Info.TrustDomain, Rules: c.who.Rules(),
		Peers: state.PeerDomains(a.cfg.State.Snapshot()),
	}
	if c.who.Subject != acl.Bearer {
		return out, nil
	}
	t, _, ok := a.show(a.cfg.State.Snapshot(), c.who.Name)
	if ok {
		out.Token = &t
	}
	return out, nil
}

func (a *API) canI(c *call) (any, error) {
	req, err := body[client.CanRequest](c, "question")
	if err != nil {
		return nil, err
	}
	rule := catalog.PolicyRule{Kinds: []string{req.Kind}, Namespace: req.Namespace, Name: req.Name, Verbs: []string{req.Verb}}
	namespaced, hasName := catalog.ScopeOfKind(req.Kind)
	if namespaced {
		rule.Namespace = cmp.Or(rule.Namespace, "*")
	}
	if hasName {
		rule.Name = cmp.Or(rule.Name, "*")
	}
	if err := rule.Validate(); err != nil {
		return nil, apierr.Invalid("question", err)
	}
	who := c.who
	if req.Accessor != "" && req.Accessor != c.who.Name {
		if who, err = a.another(c, req.Accessor); err != nil {
			return nil, err
		}
	}
	what := acl.Request{Verb: acl.Verb(req.Verb), Resource: acl.Resource(req.Kind), Namespace: rule.Namespace, Name: rule.Name}
	if err := acl.Authorize(who, what); err != nil {
		return client.Can{Text: err.Error()}, nil //nolint:nilerr // the denial is the result
	}
	out := client.Can{Allowed: true, Text: fmt.Sprintf("%s is allowed to %s", who.Describe(), what)}
	if policy, by, ok := who.AllowedBy(what); ok {
		out.Policy, out.Rule = policy, &by
		out.Text += fmt.Sprintf(": policy %s grants %s", policy, by)
	}
	return out, nil
}

// another returns the identity of another token's bearer. The caller must be able to read that token.
func (a *API) another(c *call, accessor string) (acl.Identity, error) {
	if err := c.authorize(acl.Read, acl.Tokens, resource.NamedScope(accessor)); err != nil {
		return acl.Identity{}, err
	}
	s, err := a.fresh(c)
	if err != nil {
		return acl.Identity{}, err
	}
	_, t, ok := a.show(s, accessor)
	if !ok {
		e := apierr.NotFound("token", accessor, nil)
		e.Next = "tokens are identified by their accessor: meshctl token list"
		return acl.Identity{}, e
	}
	who := bearerIdentity(s, t, a.cfg.Now())
	if who.Subject != acl.Bearer {
		return who, &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("token %s has expired and has no permissions", t.Label())}
	}
	return who, nil
}
