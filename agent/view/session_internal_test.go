package view

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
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

// A topic is current up to the last message for which it was subscribed, and the digest covers exactly the live topics.
func TestSessionFollowsSubscriptions(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	state, now := newSession(1), &Snapshot{}
	state.incremental = true

	onServer, current := map[Topic]bool{}, map[Topic]uint64{}

	for revision := uint64(1); revision < 300; revision++ {
		var topics []Topic

		for i := range 6 {
			if random.IntN(4) > 0 {
				topics = append(topics, Topic{Kind: "intentions", Name: strconv.Itoa(i)})
			}
		}

		// The list is only partly sorted, and may have duplicates.
		listed := slices.Concat(topics, topics[:random.IntN(len(topics)+1)])
		tail := listed[random.IntN(len(listed)+1):]
		random.Shuffle(len(tail), func(i, j int) { tail[i], tail[j] = tail[j], tail[i] })

		if revision == 1 {
			listed = topics // the first request is sent as it is
		}

		request := state.subscribe(listed).GetSubscribe()
		batch := &meshpb.Batch{Position: &meshpb.Position{Generation: "g", Revision: revision}, Reset_: request.GetTopics()}

		for _, wire := range request.GetRemoved() {
			delete(onServer, TopicOf(wire))
		}

		for _, wire := range request.GetTopics() {
			if onServer[TopicOf(wire)] {
				t.Fatalf("revision %d: subscribed to %v again", revision, wire)
			}

			onServer[TopicOf(wire)] = true
		}

		if got := slices.SortedFunc(maps.Keys(onServer), Topic.Compare); !slices.Equal(got, topics) {
			t.Fatalf("revision %d: the server has %v, want %v", revision, got, topics)
		}

		for _, topic := range topics {
			current[topic] = revision

			if random.IntN(3) == 0 {
				batch.Items = append(batch.Items, &meshpb.Item{Topic: topic.Wire(), Key: "x", Json: fmt.Append(nil, revision)})
			}
		}

		var err error

		now, _, err = state.batch(now, batch)
		if err != nil {
			t.Fatal(err)
		}

		var digest uint64

		for topic, held := range now.topics.all() {
			if got := now.positionOf(held).Revision; got != current[topic] {
				t.Fatalf("revision %d: %v is at %d, want %d", revision, topic, got, current[topic])
			}

			if onServer[topic] {
				digest += held.digest.Under(meshpb.PathOf(topic.Kind, topic.Name, topic.Source, ""))
			}
		}

		if digest != state.digest {
			t.Fatalf("revision %d: the digest is %d, want %d", revision, state.digest, digest)
		}
	}
}
