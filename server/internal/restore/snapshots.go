package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/signer"
	"github.com/meshd/meshd/server/keyring"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// Snapshots saves and replaces the whole store.
type Snapshots struct {
	Engine store.Engine
	// Cluster describes the cluster for its snapshots.
	Cluster     func() backup.Cluster
	Keys        *keyring.Ring
	State       *state.State
	Authority   *signer.Authority
	TrustDomain string
}

// Export implements api.Snapshots.
func (s Snapshots) Export(ctx context.Context, w io.Writer) (catalog.Position, error) {
	header, err := backup.Save(ctx, w, s.Engine, s.Cluster(), time.Now())
	return catalog.Position(header.Position), err
}

// Import implements api.Snapshots. A snapshot of another cluster, or of a newer
// version, changes nothing.
func (s Snapshots) Import(ctx context.Context, r io.Reader, by string, options client.RestoreOptions) (client.Restored, error) {
	restored, err := s.restore(ctx, r, by, options)
	switch {
	case errors.Is(err, backup.ErrForeign):
		return client.Restored{}, &client.Error{Code: client.CodeConflict, Message: err.Error(), Next: "nothing was changed; restore the snapshot to the cluster it came from; if it predates a key rotation, add the old key at the top of this server's cluster_key_file"}
	case errors.Is(err, backup.ErrFormat), errors.Is(err, backup.ErrDamaged):
		return client.Restored{}, &client.Error{Code: client.CodeInvalid, Message: err.Error(), Next: "nothing was changed; examine the file with meshctl snapshot inspect FILE"}
	default:
		return restored, err
	}
}

func (s Snapshots) restore(ctx context.Context, r io.Reader, by string, options client.RestoreOptions) (client.Restored, error) {
	contents, err := backup.Read(r, s.Cluster())
	if err != nil {
		return client.Restored{}, err
	}

	request := Request{Saved: state.Load(contents.Pairs), Taken: contents.Header.Created, RevokeLater: options.RevokeLaterHosts, By: by}

	var (
		restored client.Restored
		after    *state.Snapshot
	)

	// A concurrent write may be a revocation, so a restore never overwrites one.
	err = s.State.Exclusively(ctx, func(live *state.Snapshot) (err error) {
		request.Now = time.Now()
		request.Live = live

		policy := backup.Policy{DryRun: options.DryRun, From: store.Position(live.Position())}
		restored, after, err = s.attemptRestore(ctx, contents, request, policy)

		return err
	})
	if err != nil {
		return client.Restored{}, err
	}

	// This compiles every policy twice, so it must not run while writes are paused.
	restored.Reopened = Reopened(request.Live, after, s.TrustDomain, request.Now)

	return restored, nil
}

// attemptRestore completes a policy for the live state of a request, and restores the snapshot with it. It also
// returns the restored state, before the changes to its hosts.
func (s Snapshots) attemptRestore(
	ctx context.Context, contents backup.Contents, request Request, policy backup.Policy,
) (client.Restored, *state.Snapshot, error) {
	keys, err := s.Keys.NewRestore(request.Live)
	if err != nil {
		return client.Restored{}, nil, fmt.Errorf("restore: %w", err)
	}

	keys.Header(contents.Header)

	seen := &snapshotCheck{authority: s.Authority, trustDomain: s.TrustDomain, now: request.Live, following: map[string]bool{}}
	seen.keepRollouts(catalog.DefaultNamespace)

	var (
		report Report
		after  *state.Snapshot
	)

	policy.Check = func(pair store.Pair) error { return cmp.Or(keys.Check(pair), seen.check(pair)) }
	policy.Keep = seen.keep
	policy.Amend = func(pairs []store.Pair) ([]store.Pair, error) {
		return state.Amend(pairs, func(tx *state.Tx) (err error) {
			state.WritePauses.Delete(tx, state.RestorePause) // the snapshot may have been saved during another restore

			if err := tx.StoreMinLevel(); err != nil {
				return err
			}

			after = tx.Snapshot()
			report, err = Hosts(tx, request)

			if change := request.Live.LevelChangeTo(tx.FeatureLevel()); change.LimitsDowngrade() {
				report.Warnings = append(report.Warnings, change.Warning())
			}

			return err
		})
	}
	policy.Rewrite = func(pairs iter.Seq2[store.Pair, error]) iter.Seq2[store.Pair, error] {
		return keys.Rewrite(state.Carry(pairs))
	}

	done, err := backup.Restore(ctx, contents, s.Engine, policy)
	if err != nil {
		return client.Restored{}, nil, err
	}

	out := client.Restored{
		Hosts: report.Hosts, Warnings: report.Warnings, DryRun: policy.DryRun,
		Before: catalog.Position(done.Before), Position: catalog.Position(done.After), Changes: []client.RecordChange{},
		Snapshot: client.Snapshot{
			TrustDomain: done.Header.TrustDomain, Server: done.Header.Server, Version: done.Header.Version,
			Created: done.Header.Created, Position: catalog.Position(done.Header.Position),
		},
	}
	for _, c := range done.Changes {
		if state.Kind(c.Kind) != state.WritePauses.Kind() {
			out.Changes = append(out.Changes, client.RecordChange(c))
		}
	}
	return out, after, nil
}
