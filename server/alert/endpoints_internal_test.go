package alert

import (
	"testing"

	"github.com/meshd/meshd/proxy/flow"
)

func TestSlowdownNextToLongPolls(t *testing.T) {
	polls, rooms, topic := flow.Call{Path: "/messages"}, flow.Call{Path: "/rooms"}, flow.Call{Path: "/topic"}
	before := map[flow.Call]fraction{polls: {3900, 4000}, rooms: {0, 400}, topic: {0, 18}}

	for name, test := range map[string]struct {
		rooms, topic fraction
		want         bool
	}{
		"an endpoint slows down": {rooms: fraction{40, 50}, want: true},
		"a few stray calls":      {rooms: fraction{3, 20}},
		"blocking reads end":     {rooms: fraction{0, 90}, topic: fraction{6, 24}},
	} {
		since := map[flow.Call]fraction{polls: {390, 400}, rooms: test.rooms, topic: test.topic}
		if got := slowedDown(before, since, false); got != test.want {
			t.Errorf("%s: got %t, want %t", name, got, test.want)
		}
	}
}
