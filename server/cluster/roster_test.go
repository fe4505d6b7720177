package cluster_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/server/cluster"
	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/testutil/check"
)

// readOnlyStore is a stand-in for a store in which two servers are registered.
type readOnlyStore struct{ external.Endpoint }

func (readOnlyStore) Address() string { return "memory" }
func (readOnlyStore) Close() error    { return nil }

func (readOnlyStore) Read(context.Context, ...string) ([]external.Pair, error) {
	registration := func(name string) external.Pair {
		value := []byte(`{"name":"` + name + `","address":"127.0.0.1:1"}`)

		return external.Pair{Pair: store.Pair{Key: "meta/servers/" + name, Value: value}, Leased: true}
	}

	return []external.Pair{registration("running"), registration("unannounced")}, nil
}

func (readOnlyStore) Write(context.Context, external.Write) (uint64, error) {
	return 0, store.ErrUnusable
}

func TestRosterKnowsEveryServerThatAgentsMayUse(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		log := slog.New(slog.DiscardHandler)
		st := state.New(store.NewMemory(), log)
		engine := external.New(external.Config{Endpoints: []external.Endpoint{readOnlyStore{}}}, log)

		go func() { _ = st.Run(t.Context()) }()
		go func() { _ = engine.Run(t.Context()) }()
		<-st.Ready()

		_, err := st.Update(t.Context(), func(tx *state.Tx) error {
			return errors.Join(
				state.Servers.Put(tx, "running", state.Server{ID: "running", FeatureLevel: 1}),
				state.Servers.Put(tx, "absent", state.Server{ID: "absent", PeerAddress: "127.0.0.1:2", FeatureLevel: 1}),
				state.Servers.Put(tx, "no-address", state.Server{ID: "no-address", FeatureLevel: 1}),
				state.Servers.Put(tx, "removed", state.Server{FeatureLevel: 1}),
			)
		})
		check.NoError(t, err)
		synctest.Wait()

		config := cluster.Config{Name: "self", Network: &cluster.Network{Advertise: "127.0.0.1:3"}}
		callable := map[string]bool{}

		for _, member := range cluster.NewRoster("etcd", engine, st, &transport.Peer{}, config, log).Known() {
			if _, repeated := callable[member.Name]; repeated || member.NonVoter {
				t.Errorf("%s doesn't count exactly once toward a majority", member.Name)
			}

			callable[member.Name] = member.Call != nil
		}

		want := map[string]bool{"self": true, "running": true, "unannounced": true, "absent": true, "no-address": false}
		if diff := cmp.Diff(want, callable); diff != "" {
			t.Errorf("known servers, and whether they can be called (-want +got):\n%s", diff)
		}
	})
}
