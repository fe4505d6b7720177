package restore

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

func TestRestoreKeepsWhatWasGivenOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		st, one := state.New(store.NewMemory(), slog.New(slog.DiscardHandler)), state.Singleton{}
		go func() { _ = st.Run(t.Context()) }()
		synctest.Wait()
		if _, err := st.Update(t.Context(), func(tx *state.Tx) error {
			return errors.Join(state.JWTKeys.Put(tx, one, []state.JWTKey{{ID: "today"}}), state.CARequests.PutRaw(tx, one, []byte("{}")),
				state.Pairings.Put(tx, "b", state.Pairing{Theirs: [32]byte{1}, Site: state.Site{TrustDomain: "b.example", Gateways: peers.Gateways{Service: peers.Peer{}.GatewayRef()}}}))
		}); err != nil {
			t.Fatal(err)
		}
		for _, key := range []string{state.JWTKeys.Path(one), state.CARequests.Path(one), state.SentAlerts.Path("pager"), state.Federations.Path("b.example")} {
			for _, same := range []bool{true, false} {
				if c := (snapshotCheck{now: st.Snapshot(), same: same}); c.keep(key) != same || key < state.Clusters.Path(one) {
					t.Errorf("%s, the same cluster: %t", key, same)
				}
			}
		}
	})
}
