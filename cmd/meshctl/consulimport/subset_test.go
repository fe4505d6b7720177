package consulimport_test

import (
	"fmt"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/tests/testutil/check"
)

// The instances register after the import, so a filter that was evaluated only once fails this test.
func TestSubsetsAgreeWithConsulFilters(t *testing.T) {
	t.Parallel()

	conditions := []string{
		"a in Service.Tags", "Service.Tags not contains b", "Service.Tags is empty", "Service.Tags is not empty",
		"Service.Meta.k == x", `Service.Meta.k == ""`, "Service.Meta.k != y", "k in Service.Meta",
	}

	for _, form := range []string{"%s and %s", "not (%s or %s)", "(%s or not %s) and A not in Service.Tags"} {
		for i, first := range conditions {
			for _, second := range conditions[i:] {
				compareWithFilter(t, fmt.Sprintf(form, first, second))
			}
		}
	}
}

func compareWithFilter(t *testing.T, filter string) {
	t.Helper()

	entry := fmt.Sprintf(`{"Kind": "service-resolver", "Name": "db", "Subsets": {"s": {"Filter": %q}}}`, filter)
	_, result, err := sample("deny", entry).Import(t)
	check.NoError(t, err)

	var specs traffic.Specs

	for _, resource := range result.Resources {
		if policy, ok := resource.Value.(traffic.ServicePolicy); ok {
			specs.Policy = policy
		}
	}

	inConsul := check.Must(consul.Filter[*api.ServiceEntry](filter))
	membership := specs.Membership(catalog.DefaultPort)

	for _, tags := range [][]string{nil, {"a"}, {"A"}, {"b"}, {"a", "b"}} {
		for _, meta := range []map[string]string{nil, {"k": ""}, {"k": "x"}, {"k": "y"}} {
			want := inConsul(&api.ServiceEntry{Service: &api.AgentService{Tags: tags, Meta: meta}})
			if got := membership.Has(catalog.Instance{Tags: tags, Meta: meta}, "s"); got != want {
				t.Errorf("%s, with tags %q and metadata %q: got %t, want %t", filter, tags, meta, got, want)
			}
		}
	}
}
