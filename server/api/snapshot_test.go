package api_test

import (
	"context"
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/api"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// minority is the store of a server that has lost the others.
type minority struct{ store.Engine }

func (minority) Barrier(context.Context) (store.Position, error) {
	return store.Position{}, store.ErrNoLeader
}

func TestSnapshotWithoutLeader(t *testing.T) {
	t.Parallel()
	engine, log := minority{store.NewMemory()}, slog.New(slog.DiscardHandler)
	st, done := state.New(engine, log), make(chan error, 1)
	go func() { done <- st.Run(t.Context()) }()
	t.Cleanup(func() {
		if err := <-done; err != nil {
			t.Log(err)
		}
	})
	<-st.Ready()
	url := serve(t, api.New(api.Config{State: st, Snapshots: engineSnapshots{engine}, Log: log}).Handler(true))
	if status, body := call(t, http.MethodGet, url+"/v1/snapshot", "", ""); status != http.StatusServiceUnavailable || !strings.Contains(body, "no leader") {
		t.Errorf("%d %q", status, body)
	}
}
