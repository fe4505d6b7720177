package view

import (
	"net/netip"
	"testing"

	"github.com/meshd/meshd/server/meshpb"
)

// A just-restored server sends the topic without items.
func TestDirectoryOutlivesAnEmptyTopic(t *testing.T) {
	t.Parallel()
	s, now, topic := newSession(1), &Snapshot{}, Addresses().Wire()
	s.subscribe([]Topic{Addresses()})
	items := []*meshpb.Item{
		{Topic: topic, Key: itemRanges, Json: []byte(`{"ipv4":"240.0.0.0/4","ipv6":"fd00::/96"}`)},
		{Topic: topic, Key: "default/api", Json: []byte(`"240.0.0.1"`)},
	}
	for i, step := range []struct {
		items []*meshpb.Item
		want  string
	}{{nil, ""}, {items, "api"}, {nil, "api"}, {items[:1], ""}} {
		var err error
		now, _, err = s.batch(now, &meshpb.Batch{Position: &meshpb.Position{Generation: "g", Revision: uint64(i)}, Reset_: []*meshpb.Topic{topic}, Items: step.items})
		if err != nil {
			t.Fatal(err)
		}
		if got, _ := now.Directory().Owner(netip.MustParseAddr("fd00::f000:1")); got.Service.Name != step.want {
			t.Errorf("step %d: %q, want %q", i, got.Service.Name, step.want)
		}
	}
}
