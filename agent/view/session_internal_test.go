package view

import (
	"testing"

	"github.com/meshd/meshd/server/meshpb"
)

func TestRepeatedHeartbeatResponse(t *testing.T) {
	state := newSession(1)
	state.subscribe(nil)

	respond := func(now *Snapshot, revision, digest uint64) *Snapshot {
		next, _ := state.alive(now, &meshpb.Alive{
			Position: &meshpb.Position{Generation: "g", Revision: revision},
			Content:  &meshpb.Content{Subscription: 1, Digest: digest},
		})

		return next
	}

	first := respond(&Snapshot{}, 1, 0)
	if respond(first, 1, 0) != first {
		t.Error("an identical response copied the snapshot")
	}

	second := respond(first, 2, 0)
	if got := second.confirmation.Position.Revision; got != 2 {
		t.Errorf("confirmed revision %d, want 2", got)
	}

	respond(second, 2, 7)
	if !state.verdict().needsResync() {
		t.Error("a different digest at the same position went unnoticed")
	}
}
