package api

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// revokeBatch is how many credentials fit in one transaction, each with a tombstone.
const revokeBatch = store.MaxKeys / 4

// A tokenDeletion deletes a token and then what it issued. The token goes first, in a transaction of its own,
// so that its holder can't delay the deletion by issuing more.
type tokenDeletion struct {
	api            *API
	call           *call
	accessor       string
	force, cascade bool
	keepChildren   bool
	now            time.Time
	revoked        client.RevokedWithToken
	// creator is the creatorName of the token, or "" if it no longer existed.
	creator string
}

func (a *API) deleteToken(c *call) (any, error) {
	d := &tokenDeletion{api: a, call: c, accessor: c.PathValue("accessor"), now: a.cfg.Now()}
	var err error
	if d.force, err = boolParameter(c.URL.Query(), "force"); err != nil {
		return nil, err
	}
	if d.cascade, err = boolParameter(c.URL.Query(), "cascade"); err != nil {
		return nil, err
	}
	if d.keepChildren, err = boolParameter(c.URL.Query(), "keep_children"); err != nil {
		return nil, err
	}
	if d.cascade && d.keepChildren {
		return nil, apierr.BadField("keep_children", "cannot be combined with cascade")
	}
	if _, err := a.cfg.State.Fresh(c.Context()); err != nil { // the commit doesn't check which secrets the token has
		return nil, err
	}
	out := client.DeletedToken{Revoked: &d.revoked}
	pos, err := a.cfg.State.UpdateAtAnySize(c.Context(), func(tx *state.Tx) (err error) {
		out.Token, err = d.deleteOwn(tx)
		return err
	})
	if c.revision = pos.Revision; err != nil {
		return nil, err
	}
	if err := d.revokeIssued(c.Context()); err != nil {
		cause := apierr.From(err)
		return nil, &client.Error{
			Code: client.CodeUnknown, Message: fmt.Sprintf("token %s was deleted, but some credentials that it issued were not revoked: %s", d.accessor, cause.Message),
			Next: "finish with " + d.cascadeCommand() + ", or see meshctl token join list",
		}
	}
	if n := len(d.revoked.Tokens) + d.revoked.JoinTokens + d.revoked.PeeringTokens; n > 0 {
		c.detail = fmt.Sprintf("also revoked: %d API tokens, %d join tokens, %d peering tokens", len(d.revoked.Tokens), d.revoked.JoinTokens, d.revoked.PeeringTokens)
	}

	after := a.cfg.State.Updated(c.Context())
	out.Warnings = append(d.survivors(after), d.survivingJoinTokens(after)...)
	return out, nil
}

// doomed returns the accessors of the tokens to delete.
func (d *tokenDeletion) doomed(r state.Reader) map[string]bool {
	if d.cascade {
		return lineage(r, d.accessor)
	}
	return map[string]bool{d.accessor: true}
}

// deleteOwn validates the whole deletion and revokes the token's own secrets.
func (d *tokenDeletion) deleteOwn(tx *state.Tx) (client.Token, error) {
	shown, token, exists := d.api.show(tx, d.accessor)
	if exists {
		d.creator = creatorName(token)
	}

	doomed := d.doomed(tx)
	if !exists && (!d.cascade || len(doomed) == 1 && !wasRevoked(tx, d.accessor) && !hasPendingJoinTokens(tx, d.accessor, d.now)) {
		return shown, d.api.noToken(d.call, tx)
	}
	var admin *acl.Token
	spared := false
	for _, rec := range state.Tokens.All(tx) {
		other := rec.Value
		if rec.Err != nil || other.Superseded {
			continue
		}
		if !doomed[other.Accessor] {
			spared = spared || d.api.admin(tx, other)
			continue
		}
		if err := d.call.authorize(acl.Write, acl.Tokens, resource.NamedScope(other.Accessor)); err != nil {
			return shown, err
		}
		if d.api.admin(tx, other) {
			admin = &other
		}
	}
	if admin != nil && !spared && !d.force {
		return shown, last(*admin)
	}
	if err := d.requireChoice(tx.Snapshot()); err != nil {
		return shown, err
	}
	for hash, rec := range records(tx, d.accessor) {
		if err := revokeSecret(tx, hash, rec, d.now, d.call.URL.Query().Get("handover")); err != nil {
			return shown, err
		}
	}
	shown.Accessor = d.accessor
	return shown, nil
}

// revokeIssued revokes in batches, until nothing is left. Its own commits keep its view current: a credential
// that a token issued was committed before that token's deletion.
func (d *tokenDeletion) revokeIssued(ctx context.Context) error {
	for {
		var batch client.RevokedWithToken
		more := false
		_, err := d.api.cfg.State.Update(ctx, func(tx *state.Tx) (err error) {
			batch, err = d.revokeSome(tx)
			more = tx.Changes()
			return err
		})
		if err != nil || !more {
			return err
		}
		d.revoked.Tokens = append(d.revoked.Tokens, batch.Tokens...)
		d.revoked.JoinTokens += batch.JoinTokens
		d.revoked.PeeringTokens += batch.PeeringTokens
	}
}

// revokeSome revokes one batch: API tokens first, then join tokens, then peering tokens.
func (d *tokenDeletion) revokeSome(tx *state.Tx) (batch client.RevokedWithToken, err error) {
	issuers := d.doomed(tx)
	for hash, rec := range state.Tokens.All(tx) {
		if t := rec.Value; issuers[t.Accessor] && tx.Size() < 2*revokeBatch {
			if err := revokeSecret(tx, hash, t, d.now, ""); err != nil {
				return batch, err
			}
			if !t.Superseded {
				batch.Tokens = append(batch.Tokens, t.Accessor)
			}
		}
	}
	if tx.Changes() {
		return batch, nil
	}
	var pending []string
	for hash, rec := range state.JoinTokens.All(tx) {
		issued := issuers[rec.Value.Parent] || d.cascade && d.fromOtherLogin(rec.Value)
		if issued && rec.Value.Pending(d.now) && len(pending) < revokeBatch {
			pending = append(pending, hash)
		}
	}
	if batch.JoinTokens = state.RevokeJoinTokens(tx, pending); batch.JoinTokens > 0 {
		return batch, nil
	}
	batch.PeeringTokens, err = peering.RevokeTokens(tx, issuers, revokeBatch)
	return batch, err
}

// requireChoice refuses to delete a token that has valid descendants, unless the caller said what happens to them.
// Neither default is safe: they may belong to a thief, or to every Nomad client.
func (d *tokenDeletion) requireChoice(s *state.Snapshot) error {
	if d.cascade || d.keepChildren {
		return nil
	}

	children := d.descendants(s)
	if len(children) == 0 {
		return nil
	}

	return &client.Error{
		Code: client.CodeConflict,
		Message: fmt.Sprintf("token %s was not deleted, because it created tokens that are still valid: %s",
			d.accessor, apierr.SomeOf(children)),
		Next: fmt.Sprintf("if its secret has leaked, run %s; to keep those tokens, run %s",
			d.cascadeCommand(), shell.Command("meshctl token delete %s --keep-children", d.accessor)),
	}
}

// survivors warns about API tokens that descend from the deleted one and are still valid.
func (d *tokenDeletion) survivors(s *state.Snapshot) []string {
	left := d.descendants(s)
	if len(left) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("tokens created by this token are still valid: %s. If its secret has leaked, run %s",
		apierr.SomeOf(left), d.cascadeCommand())}
}

// descendants returns the sorted labels of the valid API tokens that the token created, directly or indirectly.
func (d *tokenDeletion) descendants(s *state.Snapshot) []string {
	family := lineage(s, d.accessor)
	left := map[string]bool{}
	for _, rec := range state.Tokens.All(s) {
		if t := rec.Value; family[t.Accessor] && t.Accessor != d.accessor && !t.Expired(d.now) {
			label := t.Accessor
			if d.call.may(acl.Read, acl.Tokens, resource.NamedScope(t.Accessor)) {
				label = t.Label()
			}
			left[label] = true
		}
	}
	return slices.Sorted(maps.Keys(left))
}

// fromOtherLogin reports whether the deleted login's user created a join token, in a login that the caller could delete too.
func (d *tokenDeletion) fromOtherLogin(t acl.JoinToken) bool {
	return t.Parent != "" && t.CreatedBy == d.creator && d.call.may(acl.Write, acl.Tokens, resource.NamedScope(t.Parent))
}

// survivingJoinTokens warns about the join tokens from the user's other logins.
func (d *tokenDeletion) survivingJoinTokens(s *state.Snapshot) []string {
	var left []string
	for _, rec := range state.JoinTokens.All(s) {
		t := rec.Value
		if d.fromOtherLogin(t) && t.Pending(d.now) && mayManageJoinToken(d.call, s, acl.Read, t) == nil {
			left = append(left, t.Accessor)
		}
	}
	if len(left) == 0 {
		return nil
	}

	slices.Sort(left)
	return []string{"join tokens that this user or pipeline created in other logins are still valid: " + apierr.SomeOf(left)}
}

func (d *tokenDeletion) cascadeCommand() string {
	return shell.Command("meshctl token delete %s --cascade", d.accessor)
}

// lineage returns a token's accessor and the accessors of all its descendants. Tombstones link tokens whose parent was deleted.
func lineage(r state.Reader, accessor string) map[string]bool {
	children := map[string][]string{}
	for _, rec := range state.Tokens.All(r) {
		parent := rec.Value.ParentAccessor()
		children[parent] = append(children[parent], rec.Value.Accessor)
	}
	for _, rec := range state.RevokedSecrets.All(r) {
		children[rec.Value.Parent] = append(children[rec.Value.Parent], rec.Value.Accessor)
	}
	found := map[string]bool{}
	for queue := []string{accessor}; len(queue) > 0; queue = queue[1:] {
		if next := queue[0]; next != "" && !found[next] {
			found[next] = true
			queue = append(queue, children[next]...)
		}
	}
	return found
}

// wasRevoked reports whether a secret of a token has a tombstone.
func wasRevoked(r state.Reader, accessor string) bool {
	for _, rec := range state.RevokedSecrets.All(r) {
		if rec.Value.Accessor == accessor {
			return true
		}
	}
	return false
}
