package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/cluster"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/migrate"
)

// targetTimeout bounds how long a server may take to read the target of a migration.
const targetTimeout = 20 * time.Second

// migrate implements api.Config.Migrate.
func (m *member) migrate(ctx context.Context, to string) (client.Migrated, error) {
	out := client.Migrated{To: to}
	if _, err := m.generationIn(ctx, to); err != nil {
		return out, notReady(m.name, to, err)
	}
	// This record makes a server that ignores the migration fail to start instead of bootstrapping a new cluster.
	gone, err := json.Marshal(state.Cluster{TrustDomain: m.config.TrustDomain, FeatureLevel: migratedLevel})
	if err != nil {
		return out, fmt.Errorf("prepare the migration: %w", err)
	}
	done, err := m.engine.Move(ctx, migrate.Plan{
		To: to, Cluster: m.state.Snapshot().ClusterID(), Carry: state.Carry, DryRun: state.IsDryRun(ctx),
		Leave:   store.Pair{Key: state.Clusters.Path(state.Singleton{}), Value: gone},
		Confirm: func(ctx context.Context, generation string) error { return m.confirm(ctx, to, generation) },
		Save: func(ctx context.Context) (err error) {
			out.Server = m.name
			out.Snapshot, err = m.keeper.Take(ctx, time.Now())
			return err
		},
	})
	if err != nil {
		return out, explainMigration(err)
	}
	out.From, out.Before, out.Position = done.From, catalog.Position(done.Before), catalog.Position(done.After)
	out.Keys, out.SourceHash, out.TargetHash, out.Held = done.Keys, done.Hash, done.Copy, catalog.Duration(done.Held.Round(time.Millisecond))
	if out.From != to && !state.IsDryRun(ctx) {
		m.log.InfoContext(ctx, "state migration complete", slog.String("from", out.From), slog.String("to", to), slog.Int("keys", out.Keys), slog.String("hash", done.Hash))
	}
	return out, nil
}

func explainMigration(err error) error {
	if _, explained := errors.AsType[*client.Error](err); explained || errors.Is(err, store.ErrUnknownOutcome) {
		return err
	}
	if errors.Is(err, migrate.ErrOccupied) {
		return &client.Error{Code: client.CodeConflict, Message: err.Error(), Next: "the state was not moved; use a different prefix in the target store, or empty it"}
	}
	return &client.Error{Code: client.CodeUnavailable, Message: err.Error(), Next: "the state was not moved; run meshctl check, then try again"}
}

func notReady(server, to string, err error) error {
	return &client.Error{
		Code: client.CodeConflict, Message: fmt.Sprintf("server %s is not ready for %s: %v", server, to, err),
		Next: "the state was not moved; every server must be running and able to reach both stores",
	}
}

// targetStatus is the response to the MigrationTarget RPC.
type targetStatus struct {
	Generation string `json:"target_generation,omitempty"`
}

// confirm returns nil if all other servers see the same generation in a store as this one, which proves that they use the same store and have
// loaded it.
func (m *member) confirm(ctx context.Context, to, generation string) error {
	question, err := json.Marshal(to)
	if err != nil {
		return fmt.Errorf("query the other servers: %w", err)
	}
	for _, other := range m.peers() {
		asking, cancel := context.WithTimeout(ctx, targetTimeout+time.Second)
		reply, err := other.Call(asking, meshpb.Peer_MigrationTarget_FullMethodName, question)
		cancel()
		var answer targetStatus
		if err == nil {
			err = json.Unmarshal(reply, &answer)
		}
		if err == nil && answer.Generation != generation {
			err = fmt.Errorf("it is connected to a different store than %s: compare their configurations", m.name)
		}
		if err != nil {
			return notReady(other.Name, to, err)
		}
	}
	if roster, ok := m.servers().(*cluster.Roster); ok && !state.IsDryRun(ctx) {
		return roster.ForgetAbsent(ctx)
	}
	return nil
}

func (m *member) generationIn(ctx context.Context, name string) (string, error) {
	target, err := m.engine.Store(name)
	if err != nil {
		return "", fmt.Errorf("%w: %s", err, addStore)
	}
	ctx, cancel := context.WithTimeout(ctx, targetTimeout)
	defer cancel()
	at, err := target.Engine.Barrier(ctx)
	if err != nil && name == client.StoreRaft {
		err = errors.New("the servers have not formed a Raft cluster with a leader; see the server log for the reason")
	}
	return at.Generation, err
}

// serveTarget handles the MigrationTarget RPC.
func (m *member) serveTarget(ctx context.Context, request []byte) ([]byte, error) {
	var target string
	if err := json.Unmarshal(request, &target); err != nil {
		return nil, fmt.Errorf("decode the name of the store: %w", err)
	}

	generation, err := m.generationIn(ctx, target)
	if err != nil {
		return nil, err
	}

	return json.Marshal(targetStatus{Generation: generation})
}
