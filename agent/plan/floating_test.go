package plan_test

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

// possibleHolders returns the nodes of the destinations that could hold an adopted address.
func possibleHolders(config proxy.Config) (nodes []string) {
	for _, l := range config.Listeners {
		for _, d := range l.Destinations {
			if d.Group != "" && len(d.Addresses) == 0 {
				cluster := config.Clusters[slices.IndexFunc(config.Clusters, func(c proxy.Cluster) bool { return c.Name == d.Cluster })]
				nodes = append(nodes, cluster.Endpoints[0].Node)
			}
		}
	}

	return nodes
}

func TestPossibleHolders(t *testing.T) {
	t.Parallel()

	app := catalog.Definition{Name: "app", Upstreams: []catalog.Upstream{{Service: "db", LocalPort: 9000}}}
	db := app.Upstreams[0].Ref()

	instance := func(host int, port uint16, stage catalog.Stage) []byte {
		return check.Must(json.Marshal(catalog.Instance{
			Service: "db", ID: "db", Node: fmt.Sprint("n", host), MeshAddress: fmt.Sprintf("10.0.0.%d:7443", host),
			Ports: []catalog.InstancePort{{Name: "sql", Port: port, Stage: stage}},
		}))
	}

	var incremental plan.Incremental

	seen := view.NewSnapshot(catalog.Position{}, map[view.Topic]map[string][]byte{view.Upstream(app.Ref(), db): {
		"service":        []byte(`{"name":"db","ports":[{"name":"sql","protocol":"tcp"}]}`),
		"instance/n1/db": instance(1, 5432, catalog.StageRouted),
	}})

	for _, step := range []struct {
		name, address, key string
		value              []byte
		want               []string
	}{
		{"the advertised address is fixed", "10.0.0.1:5432", "instance/n2/db", instance(2, 5432, catalog.StageClosed), nil},
		{"root has not accepted n3", "10.0.0.100:5432", "instance/n3/db", instance(3, 5432, ""), []string{"n1", "n2"}},
		{"n3 has another port", "10.0.0.100:5432", "instance/n3/db", instance(3, 5433, catalog.StageRouted), []string{"n1", "n2"}},
		{"n3 is a new standby", "10.0.0.100:5432", "instance/n3/db", instance(3, 5432, catalog.StageRouted), []string{"n1", "n2", "n3"}},
		{"the recorded instance is gone", "10.0.0.100:5432", "instance/n1/db", nil, []string{"n2", "n3"}},
		{"the caller is denied", "10.0.0.100:5432", "denied", []byte(`{"reason":"no intention"}`), nil},
	} {
		seen = seen.With(view.Edits{view.Upstream(app.Ref(), db): {step.key: step.value}})

		config, _ := incremental.Build(plan.Inputs{
			TrustDomain: "example.com", View: seen, Definitions: []catalog.Definition{app},
			Captured: []plan.Captured{{Source: app.Ref(), Port: 15000, Via: []netip.Addr{netip.MustParseAddr("240.0.0.0")}}},
			Adopted: []plan.AdoptedAddress{{
				Address: netip.MustParseAddrPort(step.address), Meshed: plan.Callers{All: true},
				Target: view.ListedPort{InstanceKey: catalog.InstanceKey{Service: db, Node: "n1", ID: "db"}, Port: "sql"},
			}},
		})

		if diff := cmp.Diff(step.want, possibleHolders(config)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", step.name, diff)
		}
	}
}
