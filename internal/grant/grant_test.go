package grant_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/grant"
)

func TestAny(t *testing.T) {
	rules := []catalog.PolicyRule{
		{Kinds: []string{"service"}, Namespace: "shop", Name: "api-*", Verbs: []string{"write"}},
		{Kinds: []string{"node"}, Name: "vm-a", Verbs: []string{"read"}},
		{Kinds: []string{"service", "instance"}, Namespace: "team", Name: "*", Verbs: []string{"read"}},
		{Kinds: []string{"*"}, Namespace: "*", Name: "*", Verbs: []string{"write", "unknown"}},
	}

	for _, row := range []struct {
		verb, kind, namespace, name string
		want                        bool
	}{
		{"read", "service", "shop", "api-1", true},
		{"tap", "service", "shop", "api-1", false},
		{"write", "service", "shop", "*", false},
		{"write", "service", "bank", "api-1", false},
		{"write", "instance", "shop", "api-1", false},
		{"read", "instance", "team", "db", true},
		{"read", "node", "", "vm-a", true},
		{"write", "node", "", "vm-a", false},
		{"read", "node", "", "vm-b", false},
	} {
		got := grant.Any(rules, row.kind, func(g grant.Grant) bool { return g.Allows(row.verb, row.namespace, row.name) })
		if got != row.want {
			t.Errorf("%+v: got %t", row, got)
		}
	}
}
