package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/restore"
	"github.com/meshd/meshd/server/internal/signer"
	"github.com/meshd/meshd/server/keyring"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
)

// Snapshots is the snapshots block of server.hcl, which configures the leader's scheduled snapshots.
type Snapshots struct {
	// Enabled defaults to true.
	Enabled *bool `json:"enabled,omitempty"`
	// Interval is the time between snapshots. The default is one hour, and the minimum is one minute.
	Interval catalog.Duration `json:"interval,omitzero"`
	// Retain is the number of recent snapshots to keep (default 24). Beyond those, each day's last snapshot is kept for RetainDays days
	// (default 7).
	Retain     int `json:"retain,omitempty"`
	RetainDays int `json:"retain_days,omitempty"`
	// MaxMiB limits the total size of all snapshots (default 1024).
	MaxMiB int `json:"max_mib,omitempty"`
	// Dir defaults to the snapshots directory in DataDir.
	Dir string `json:"dir,omitempty"`
}

const minSnapshotInterval = time.Minute

func (c Snapshots) withDefaults(dataDir string) Snapshots {
	c.Interval = cmp.Or(c.Interval, catalog.Duration(time.Hour))
	c.Retain = cmp.Or(c.Retain, 24)
	c.RetainDays = cmp.Or(c.RetainDays, 7)
	c.MaxMiB = cmp.Or(c.MaxMiB, 1024)
	c.Dir = cmp.Or(c.Dir, filepath.Join(dataDir, "snapshots"))
	return c
}

func (c Snapshots) validate(p *catalog.Problems) {
	if d := c.Interval.Std(); d != 0 && d < minSnapshotInterval {
		p.Add("snapshots.interval", "%s is too short: must be at least %s; to disable snapshots, set enabled = false", d, minSnapshotInterval)
	}
	for _, n := range []struct {
		field string
		value int
	}{{"snapshots.retain", c.Retain}, {"snapshots.retain_days", c.RetainDays}, {"snapshots.max_mib", c.MaxMiB}} {
		if n.value < 0 {
			p.Add(n.field, "must not be negative, got %d", n.value)
		}
	}
}

// schedule returns the keeper's schedule.
func (c Snapshots) schedule() backup.Schedule {
	s := backup.Schedule{Interval: c.Interval.Std(), Retain: c.Retain, Days: c.RetainDays, MaxBytes: int64(c.MaxMiB) << 20}
	if c.Enabled != nil && !*c.Enabled {
		s.Interval = 0
	}
	return s
}

func (m *member) newKeeper(from store.Engine) *backup.Keeper {
	schedule := func() backup.Schedule { return m.live.now().Snapshots.schedule() }
	return backup.NewKeeper(m.config.Snapshots.Dir, schedule, m.live.changed.Next, from, m.backupCluster, m.log)
}

// rescue takes a snapshot when an external store has lost the state, leaving the only copies in the servers' memory.
func (m *member) rescue(ctx context.Context) error {
	for saved := (catalog.Position{}); len(m.external) > 0; {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(time.Second):
		}
		where, _ := m.engine.Current()
		at := m.state.Snapshot().Position()
		if e := m.external[where]; e == nil || at == saved || !errors.Is(e.Problem(), external.ErrGone) {
			continue
		}
		path, err := m.newKeeper(unconfirmed{m.engine}).Take(ctx, time.Now())
		if path == "" {
			m.log.ErrorContext(ctx, "the store has lost the state, and this server could not save its in-memory copy; retrying", slog.Any("error", err))
			continue
		}
		saved = at
		m.log.ErrorContext(ctx, "the store has lost the state; this server saved its in-memory copy as a snapshot", slog.String("path", path))
	}
	return nil
}

// unconfirmed is an engine whose reads skip the store's barrier.
type unconfirmed struct{ store.Engine }

// Barrier implements store.Engine.
func (unconfirmed) Barrier(context.Context) (store.Position, error) { return store.Position{}, nil }

// snapshots saves and replaces the whole store.
type snapshots struct {
	engine      store.Engine
	cluster     func() backup.Cluster
	keys        *keyring.Ring
	state       *state.State
	authority   *signer.Authority
	trustDomain string
}

var _ api.Snapshots = snapshots{}

func (m *member) snapshots() snapshots {
	return snapshots{engine: m.engine, cluster: m.backupCluster, keys: m.keys, state: m.state, authority: m.authority, trustDomain: m.config.TrustDomain}
}

// backupCluster describes the cluster for its snapshots.
func (m *member) backupCluster() backup.Cluster {
	return m.keys.Backup(backup.Cluster{TrustDomain: m.config.TrustDomain, Server: m.name, Version: m.config.Version})
}

// Export implements api.Snapshots.
func (s snapshots) Export(ctx context.Context, w io.Writer) (catalog.Position, error) {
	header, err := backup.Save(ctx, w, s.engine, s.cluster(), time.Now())
	return catalog.Position(header.Position), err
}

// Import implements api.Snapshots. A snapshot of another cluster, or of a newer
// version, changes nothing.
func (s snapshots) Import(ctx context.Context, r io.Reader, by string, options client.RestoreOptions) (client.Restored, error) {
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

func (s snapshots) restore(ctx context.Context, r io.Reader, by string, options client.RestoreOptions) (client.Restored, error) {
	contents, err := backup.Read(r, s.cluster())
	if err != nil {
		return client.Restored{}, err
	}

	request := restore.Request{Saved: state.Load(contents.Pairs), Taken: contents.Header.Created, RevokeLater: options.RevokeLaterHosts, By: by}

	var (
		restored client.Restored
		after    *state.Snapshot
	)

	// A concurrent write may be a revocation, so a restore never overwrites one.
	err = s.state.Exclusively(ctx, func(live *state.Snapshot) (err error) {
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
	restored.Reopened = restore.Reopened(request.Live, after, s.trustDomain, request.Now)

	return restored, nil
}

// attemptRestore completes a policy for the live state of a request, and restores the snapshot with it. It also
// returns the restored state, before the changes to its hosts.
func (s snapshots) attemptRestore(
	ctx context.Context, contents backup.Contents, request restore.Request, policy backup.Policy,
) (client.Restored, *state.Snapshot, error) {
	keys, err := s.keys.NewRestore(request.Live)
	if err != nil {
		return client.Restored{}, nil, fmt.Errorf("restore: %w", err)
	}

	keys.Header(contents.Header)

	seen := &restoreCheck{authority: s.authority, trustDomain: s.trustDomain, now: request.Live, following: map[string]bool{}}
	seen.keepRollouts(catalog.DefaultNamespace)

	var (
		report restore.Report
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
			report, err = restore.Hosts(tx, request)

			change := state.LevelChange{From: request.Live.FeatureLevel(), To: tx.FeatureLevel()}
			if change.Raised() {
				report.Warnings = append(report.Warnings, change.Warning())
			}

			return err
		})
	}
	policy.Rewrite = func(pairs iter.Seq2[store.Pair, error]) iter.Seq2[store.Pair, error] {
		return keys.Rewrite(state.Carry(pairs))
	}

	done, err := backup.Restore(ctx, contents, s.engine, policy)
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

// restoreCheck rejects snapshots that this cluster could not run from.
type restoreCheck struct {
	authority    *signer.Authority
	trustDomain  string
	known, signs bool

	now *state.Snapshot // the state that is replaced
	// Properties of the snapshot, set by check:
	same   bool   // it was taken from this cluster
	serial uint64 // serial of its trust record
	// following holds the keys of current records that are kept based on what check has seen: the snapshot's namespaces, tokens, federations,
	// and issuers.
	following map[string]bool
}

// keep implements backup.Policy.Keep. A restore doesn't change the set of servers. Nor does it undo a rotation or revocation in the same
// cluster: hosts would stop trusting the servers, and stolen credentials would work again. Rollouts, drills, and drains reflect what is
// running on the hosts, which a restore doesn't undo.
func (c *restoreCheck) keep(key string) bool {
	kind, name, _ := strings.Cut(key, "/")
	trust, rotated := state.Trusts.Get(c.now, state.Singleton{})
	switch state.Kind(kind) {
	case state.Servers.Kind(), state.Keyrings.Kind():
		return true
	case state.Peers.Kind(), state.Pairings.Kind(), state.PeerStreams.Kind(), state.Imports.Kind(): // a removed peer mesh must not come back
		return c.same
	case state.Federations.Kind(): // a federation replaced by a peering would stop its stream and stay trusted after its removal
		return c.same && slices.Contains(slices.Collect(maps.Values(state.PeerDomains(c.now))), name)
	case state.Rollouts.Kind(), state.Progresses.Kind(), state.Shifts.Kind():
		return c.same && c.following[key]
	case state.FetchedBundles.Kind(), state.ProviderKeys.Kind(): // the publisher may have withdrawn the snapshot's roots or keys
		return c.following[key]
	case state.Drills.Kind(), state.Injections.Kind(), state.NodeDrains.Kind(), state.InstanceDrains.Kind():
		return c.same
	case state.Trusts.Kind():
		return c.same && rotated && trust.Err == nil && trust.Value.Serial >= c.serial
	case state.Leaves.Kind(), state.Revocations.Kind():
		return c.same && c.now.Has(key)
	case state.ACMEAccounts.Kind(), state.ACMECertificates.Kind(): // the snapshot's certificates may have expired
		return c.now.Has(key)
	case state.JWTKeys.Kind(), state.CARequests.Kind(): // issued JWTs and CSRs need these; an emergency rotation or a use retired the old ones
		return c.same && (rotated || c.now.Has(key))
	case state.Tokens.Kind(), state.JoinTokens.Kind(), state.PipelineEpochs.Kind(): // see keepRevoked
		return c.following[key]
	case state.RevokedSecrets.Kind(), state.RevokedProofs.Kind():
		return c.now.Has(key)
	case state.SentAlerts.Kind(): // the next leader must resolve the alerts already sent
		return c.same
	default:
		return false
	}
}

func (c *restoreCheck) keepRollouts(namespace string) {
	for service := range state.Rollouts.All(c.now) {
		if service.Namespace == namespace {
			for _, key := range []string{state.Rollouts.Path(service), state.Progresses.Path(service), state.Shifts.Path(service)} {
				c.following[key] = true
			}
		}
	}
}

// check implements backup.Policy.Check.
func (c *restoreCheck) check(pair store.Pair) error {
	c.keepRevoked(pair)
	if namespace, ok := strings.CutPrefix(pair.Key, string(state.Namespaces.Kind())+"/"); ok {
		c.keepRollouts(namespace)
	}
	if name, ok := strings.CutPrefix(pair.Key, string(state.Federations.Kind())+"/"); ok {
		now, _ := state.Federations.Get(c.now, name)
		fetched, _ := state.FetchedBundles.Get(c.now, name)
		then, _ := state.Federations.Read(name, pair.Value)
		c.following[state.FetchedBundles.Path(name)] = then.URL == now.Value.URL && fetched.Value.Bundle != "" || c.keep(pair.Key)
	}
	if name, ok := strings.CutPrefix(pair.Key, string(state.ProviderKeys.Kind())+"/"); ok {
		now, _ := state.ProviderKeys.Get(c.now, name)
		then, _ := state.ProviderKeys.Read(name, pair.Value)
		c.following[pair.Key] = then.Issuer == now.Value.Issuer // even without keys: the issuer may have withdrawn them all
	}
	switch pair.Key {
	case state.Clusters.Path(state.Singleton{}):
		c.known = true
		return c.cluster(pair)
	case state.Authorities.Path(ProviderBuiltin), state.Trusts.Path(state.Singleton{}):
		c.signs = true
		return c.signer(pair)
	case "":
		if !c.known || !c.signs {
			return fmt.Errorf("%w: it is missing the cluster record or the CA record", backup.ErrForeign)
		}
	}
	return nil
}

func (c *restoreCheck) cluster(pair store.Pair) error {
	cluster, err := state.Clusters.Read(state.Singleton{}, pair.Value)
	c.same = cluster.ID() == c.now.ClusterID()
	switch own := c.trustDomain; {
	case err != nil:
		return fmt.Errorf("%w: %w", backup.ErrForeign, err)
	case cluster.TrustDomain != own:
		return fmt.Errorf("%w: its trust domain is %q, but this cluster's is %q", backup.ErrForeign, cluster.TrustDomain, own)
	case cluster.FeatureLevel > catalog.FeatureLevel:
		return fmt.Errorf("%w: %w: the snapshot is at feature level %d, but this binary supports only level %d",
			backup.ErrForeign, ErrTooOld, cluster.FeatureLevel, catalog.FeatureLevel)
	default:
		return nil
	}
}

// signer rejects a CA that this cluster can't sign with, because after the restore no certificate could be renewed and no server could start.
func (c *restoreCheck) signer(pair store.Pair) error {
	var t rotation.Trust
	var err error
	if pair.Key == state.Trusts.Path(state.Singleton{}) {
		t, err = state.Trusts.Read(state.Singleton{}, pair.Value)
		c.serial = t.Serial
	} else {
		t.Signer, err = pki.Describe(pair.Value)
	}
	if err == nil {
		_, err = c.authority.Signer(t.Signer)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", backup.ErrForeign, err)
	}
	return nil
}
