package consulimport_test

import (
	"fmt"
	"strings"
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

func TestFilterWithTooManyAlternativesIsEvaluatedOnce(t *testing.T) {
	t.Parallel()

	filter := strings.Repeat("b in Service.Tags or ", 32) + "a in Service.Tags"
	result := imported(t, "allow", fmt.Sprintf(`
		{"Kind": "service-resolver", "Name": "db", "DefaultSubset": "s", "Subsets": {"s": {"Filter": %q}}}
		{"node_name": "n", "service": {"name": "db", "port": 80, "tags": ["a"], "connect": {"sidecar_service": {}}}}`,
		filter))

	if meta := result.Definitions["n"][0].Meta; meta["subset-s"] != "true" {
		t.Errorf("the matching instance has the metadata %v", meta)
	}

	if !strings.Contains(fmt.Sprint(result.Notes), "more than 32 alternatives") || verified(t, result).Match {
		t.Errorf("the report or the verification hides that the subset doesn't follow tags: %v", result.Notes)
	}
}

func TestDeniedCallerDoesNotFailOver(t *testing.T) {
	t.Parallel()

	rows := outcomeRows(verified(t, imported(t, "deny", `
		{"Kind": "service-resolver", "Name": "alias", "Redirect": {"Service": "db"}}
		{"Kind": "service-resolver", "Name": "db", "Failover": {"*": {"Service": "standby"}}}
		{"SourceName": "web", "DestinationName": "standby", "Action": "allow"}
		{"service": {"name": "db", "port": 80, "connect": {"sidecar_service": {}}}}`)))

	const want = "web | alias | a connection, with db down | allow: new standby | deny"
	if got := strings.Join(rows, "\n"); !strings.Contains(got, want) {
		t.Errorf("want %s, got:\n%s", want, got)
	}
}
