package keyring

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/failpoint"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// stepInterval is how often the leader checks a rotation that waits for servers.
const stepInterval = 200 * time.Millisecond

// Rotator rotates the cluster key. It is stateless, so a new leader resumes where the previous one stopped. All fields are
// required. Errors that an operator can fix are *client.Error.
type Rotator struct {
	Ring  *Ring
	State *state.State
	// Peers returns the other servers by name.
	Peers func() map[string]Peer
	// Snapshot takes a snapshot under the new key, if the server is configured to take any.
	Snapshot func(context.Context) error
	Log      *slog.Logger
}

// Rotate activates a key that every server has. The leader does the rest; see Lead. Rotating to the active key changes nothing.
func (o Rotator) Rotate(ctx context.Context, req client.RotateKeyRequest) (client.ClusterKeys, error) {
	s, err := o.State.Fresh(ctx)
	if err != nil {
		return client.ClusterKeys{}, fmt.Errorf("rotate the cluster key: %w", err)
	}
	before := storedIn(s)
	if before.Active == req.Key {
		return o.Status(ctx, s), nil
	}
	if err := checkRotation(before.Keyring, req, o.survey(ctx, s)); err != nil {
		return client.ClusterKeys{}, err
	}
	failpoint.Point(failpoint.KeyActivateBefore)
	_, err = o.State.Update(ctx, func(tx *state.Tx) error {
		record, _ := state.Keyrings.Get(tx, state.Singleton{})
		switch {
		case record.Value.Active == req.Key:
			return nil
		case record.Value.Serial != before.Serial:
			return conflict("see meshctl operator key status, and try again", "the cluster keys changed during the check")
		}
		return state.Keyrings.Put(tx, state.Singleton{}, state.Keyring{
			Serial: before.Serial + 1, Active: req.Key, Since: time.Now().UTC(), Retiring: before.Active, Retired: before.Retired,
		})
	})
	if err != nil {
		return client.ClusterKeys{}, err
	}
	failpoint.Point(failpoint.KeyActivateAfter)
	return o.Status(ctx, o.State.Updated(ctx)), nil
}

// checkRotation returns why the servers can't rotate to a key.
func checkRotation(record state.Keyring, req client.RotateKeyRequest, reports []report) error {
	switch {
	case record.IsRetired(req.Key) || req.Key == record.Retiring:
		return conflict("create a new key with meshctl operator keygen FILE", "key %s was replaced and cannot be reactivated", req.Key)
	case record.Retiring != "":
		return conflict("to wait for it to finish, run "+shell.Command("meshctl operator key rotate %s", record.Active), "the rotation to key %s is still in progress", record.Active)
	}
	for _, name := range req.SkipServers {
		if i := slices.IndexFunc(reports, func(r report) bool { return r.Name == name }); i < 0 {
			return &client.Error{Code: client.CodeInvalid, Message: fmt.Sprintf("there is no server %q to skip", name), Next: "see meshctl operator key status"}
		}
	}
	var problems, next []string
	refuse := func(advice, format string, args ...any) {
		if problems = append(problems, fmt.Sprintf(format, args...)); !slices.Contains(next, advice) {
			next = append(next, advice)
		}
	}
	const place = "append the key to cluster_key_file on every server"
	for _, r := range reports {
		switch {
		case !r.Responded && slices.Contains(req.SkipServers, r.Name):
		case !r.Responded:
			refuse("start the server, or rotate without it with --skip-server NAME", "server %s is unreachable (%s)", r.Name, r.Problem)
		case r.Problem != "":
			refuse("list the active key first in cluster_key_file, and the new key after it", "server %s: %s", r.Name, r.Problem)
		case slices.Contains(r.New, req.Key):
		case slices.Contains(r.File, req.Key):
			refuse(place, "server %s has it, but it is not listed after the active key", r.Name)
		default:
			refuse(place, "server %s doesn't have it", r.Name)
		}
	}
	if len(problems) > 0 {
		return conflict("nothing was changed; "+strings.Join(next, "; "), "can't rotate to key %s: %s", req.Key, strings.Join(problems, "; "))
	}
	return nil
}

func conflict(next, format string, args ...any) error {
	return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf(format, args...), Next: next}
}

// Lead finishes rotations until ctx is done. It also rewraps secrets that arrive late under an older key, such as the key of an ACME
// order that was in flight. Only the leader runs it.
func (o Rotator) Lead(ctx context.Context) error {
	kinds := []state.Kind{state.Keyrings.Kind()}
	for _, u := range o.Ring.config.Uses {
		kinds = append(kinds, u.kind)
	}
	for ctx.Err() == nil {
		s := o.State.Snapshot()
		changed, again := o.State.ChangedIn(s, kinds...), (<-chan time.Time)(nil)
		switch done, err := o.step(ctx, s); {
		case err != nil && ctx.Err() == nil:
			o.Log.WarnContext(ctx, "a cluster key rotation step failed; retrying", slog.Any("error", err))
			changed, again = nil, time.After(pollInterval)
		case !done:
			again = time.After(stepInterval)
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-again:
		}
	}
	return nil
}

// step advances a rotation, and reports whether there is nothing left to do in s.
func (o Rotator) step(ctx context.Context, s *state.Snapshot) (done bool, err error) {
	stored, ok := state.Keyrings.Get(s, state.Singleton{})
	record, active := stored.Value, o.Ring.activeKey()
	if !ok || stored.Err != nil {
		return true, nil
	}
	// An unreachable server doesn't hold up the retirement. It had the key at the start, or the operator skipped it.
	lags := func(r report) bool { return r.Responded && (r.Active != record.Active || !r.Settled) }
	if active.id != record.Active || record.Retiring != "" && slices.ContainsFunc(o.survey(ctx, s), lags) {
		return false, nil
	}
	for use, rec := range o.Ring.outdated(s, active) {
		err := o.update(ctx, record, func(tx *state.Tx) error {
			return rec.update(tx, func(raw []byte) []byte { return o.Ring.rewrap(use, rec.path, raw, active) })
		})
		if err != nil {
			return false, fmt.Errorf("rewrap %s: %w", rec.path, err)
		}
		failpoint.Point(failpoint.KeyRewrapAfter)
	}
	if record.Retiring == "" {
		return true, nil
	}
	return true, o.retire(ctx, record)
}

// retire finishes a rotation. It takes a snapshot first, so that a crash can't leave a finished rotation whose snapshots all use the old
// key.
func (o Rotator) retire(ctx context.Context, record state.Keyring) error {
	if err := o.Snapshot(ctx); err != nil && ctx.Err() == nil {
		o.Log.ErrorContext(ctx, "failed to take a snapshot with the new cluster key; run meshctl snapshot save FILE", slog.Any("error", err))
	}
	next := record.Retire(state.RetiredKey{ID: record.Retiring, At: time.Now().UTC()})
	next.Serial, next.Retiring = record.Serial+1, ""
	failpoint.Point(failpoint.KeyRetireBefore)
	if err := o.update(ctx, record, func(tx *state.Tx) error { return state.Keyrings.Put(tx, state.Singleton{}, next) }); err != nil {
		return fmt.Errorf("retire key %s: %w", record.Retiring, err)
	}
	failpoint.Point(failpoint.KeyRetireAfter)
	o.Log.InfoContext(ctx, "cluster key rotated", slog.String("key", record.Active), slog.String("retired", record.Retiring))
	return nil
}

// update writes only while the record of keys is unchanged. A change wakes Lead, which then starts over.
func (o Rotator) update(ctx context.Context, record state.Keyring, write func(*state.Tx) error) error {
	_, err := o.State.Update(ctx, func(tx *state.Tx) error {
		if now, _ := state.Keyrings.Get(tx, state.Singleton{}); now.Value.Serial != record.Serial {
			return nil
		}
		return write(tx)
	})
	return err
}
