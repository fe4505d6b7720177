package plan_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestFitPolicies(t *testing.T) {
	api := catalog.Definition{Name: "api", Port: 8080}
	rules := fmt.Sprintf(`"rules":[{"action":"allow","path":"/%s"}]`, strings.Repeat("a", 2000))
	seen := view.NewSnapshot(catalog.Position{Generation: "g", Revision: 1}, map[view.Topic]map[string][]byte{
		view.Intentions(api.Ref()): {
			"a": []byte(`{"source":"*","destination":"api","action":"allow"}`),
			"b": []byte(`{"source":"large","destination":"api",` + rules + `}`),
			"c": []byte(`{"source":"trial","destination":"api","mode":"observe",` + rules + `}`),
		},
	})

	for limit, want := range map[int]string{
		9000: "[*:allow large:], 1 observed, 0 problems",
		3000: "[*:allow large:], 0 observed, 1 problems",
		1000: "[*:allow large:deny], 0 observed, 2 problems",
		100:  "[], 0 observed, 2 problems",
	} {
		config, _ := plan.Build(plan.Inputs{
			TrustDomain: "mesh.example.com", Bundle: bundle(t), MeshListen: ":7443", Definitions: []catalog.Definition{api}, View: seen,
		})

		// The service had no intentions in the previous plan.
		var fitter plan.PolicyFitter
		fitter.Fit(&proxy.Config{Policies: []proxy.Policy{{Service: api.Ref()}}}, &view.Snapshot{}, limit)

		problems := fitter.Fit(&config, seen, limit)
		check.NoError(t, config.Validate())

		var actions []string
		for _, one := range config.Policies[0].Intentions {
			actions = append(actions, one.Source+":"+string(one.Action))
		}

		got := fmt.Sprintf("%v, %d observed, %d problems", actions, len(config.Policies[0].Observed), len(problems))
		if got != want {
			t.Errorf("limit %d: got %s, want %s", limit, got, want)
		}

		for _, part := range check.Must(proxy.Split(config)) {
			if part.Kind == proxy.PartPolicy && len(part.JSON) > limit {
				t.Errorf("limit %d: the policy has %d bytes", limit, len(part.JSON))
			}
		}
	}
}
