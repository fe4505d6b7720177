package state_test

import (
	"context"
	"log/slog"
	"testing"

	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// countedBarriers counts an engine's barriers, and fails the first.
type countedBarriers struct {
	store.Engine

	count int
}

func (e *countedBarriers) Barrier(ctx context.Context) (store.Position, error) {
	e.count++
	if e.count == 1 {
		return store.Position{}, context.DeadlineExceeded
	}

	return e.Engine.Barrier(ctx)
}

func TestUpdatesShareOneSuccessfulBarrier(t *testing.T) {
	t.Parallel()

	other, memory := start(t)
	update(t, other, putNamespace("a"))

	engine := &countedBarriers{Engine: memory}
	s := state.New(engine, slog.New(slog.DiscardHandler))
	go func() { _ = s.Run(t.Context()) }()

	request := state.ShareBarrier(t.Context())
	if _, err := s.Update(request, putNamespace("a")); err == nil {
		t.Fatal("an update without writes succeeded, although its barrier failed")
	}

	expectBarriers := func(ctx context.Context, want int) {
		t.Helper()

		if _, err := s.Update(ctx, putNamespace("a")); err != nil || engine.count != want {
			t.Fatalf("got %d barriers and error %v, want %d barriers", engine.count, err, want)
		}
	}
	expectBarriers(request, 2)
	expectBarriers(request, 2)
	expectBarriers(state.ShareBarrier(t.Context()), 3)
	expectBarriers(t.Context(), 4)
	expectBarriers(t.Context(), 5)
}
