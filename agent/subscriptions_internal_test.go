package agent

import (
	"fmt"
	"slices"
	"testing"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// TestTooManyUpstreams: a server ends the stream of a host that asks for too much, and the host would keep its old policy.
func TestTooManyUpstreams(t *testing.T) {
	t.Parallel()
	web, api := catalog.Name{Namespace: "default", Name: "web"}, catalog.Name{Namespace: "default", Name: "api"}
	var all []view.Topic
	for i := range maxTopics + 100 {
		all = append(all, view.Upstream(web, catalog.Name{Namespace: "default", Name: fmt.Sprint("s", i)}))
	}
	working := view.Upstream(web, api)
	needed := []view.Topic{working, view.Intentions(api), view.Roots(), view.CA(), view.Node()}
	got := fitTopics(append(all, needed...), func(t view.Topic) bool { return t == working })
	if len(got) != maxTopics {
		t.Errorf("%d topics, want %d", len(got), maxTopics)
	}
	for _, topic := range needed {
		if !slices.Contains(got, topic) {
			t.Errorf("%v is left out", topic)
		}
	}
}
