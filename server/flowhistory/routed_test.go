package flowhistory_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRoutedCallsNeedTheCalledNamesIntention(t *testing.T) {
	st := stateWith(t, allow)
	key, toLegacy := intention(t, allow+`, "destination": "legacy"`)
	toAPI := traffic.Rule{To: []traffic.Destination{{Backend: traffic.Backend{Service: "api"}}}}
	route := traffic.Route{Name: "legacy", Rules: []traffic.Rule{toAPI}}
	_, err := st.Update(t.Context(), func(tx *state.Tx) error {
		return errors.Join(
			state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel}),
			state.Intentions.Put(tx, key, toLegacy),
			state.Routes.Put(tx, route.Ref(), route),
		)
	})
	check.NoError(t, err)

	for want, reader := range map[string]flowhistory.Reader{
		"routed through legacy":          {},
		"routed through another service": {Call: func(c *flow.Call) bool { return c.Destination == api }},
	} {
		history := flowhistory.New(seen(st, "GET /a"))
		impact, err := history.Plan(t.Context(), reader, st.Snapshot(), flowhistory.Change{key: nil}, time.Time{})
		check.NoError(t, err)
		if len(impact.Unsure) != 1 || !strings.Contains(impact.Unsure[0].Why, want) {
			t.Errorf("the impact of the deletion lacks %q: %+v", want, impact)
		}

		suggestion, err := history.Suggest(t.Context(), reader, st.Snapshot(), client.SuggestQuery{})
		check.NoError(t, err)
		if !strings.Contains(strings.Join(suggestion.Notes, "\n"), want) {
			t.Errorf("the notes lack %q: %q", want, suggestion.Notes)
		}
	}

	if got := effectOf(t, st, "GET /a", toLegacy); got != "nothing" {
		t.Errorf("keeping the intention: %s", got)
	}
}
