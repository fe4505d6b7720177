package proxy_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
)

// A policy's own part has only what enforcement needs.
func TestObservingIsOutsideThePolicyPart(t *testing.T) {
	t.Parallel()
	for source, want := range map[string]string{
		"web":       `{"service":"default/api","intentions":[{"source":"web","destination":"api","action":"deny"}]}`,
		"label:pci": `"facts":`,
	} {
		policies := []proxy.Policy{{
			Service:    catalog.Name{Namespace: "default", Name: "api"},
			Intentions: []intentions.Intention{{Source: source, Destination: "api", Action: intentions.Deny}},
			Observed:   []intentions.Intention{{Source: "label:pci", Destination: "api", Action: intentions.Allow, Mode: intentions.ModeObserve}},
			Facts:      intentions.Facts{Labels: map[string][]string{"pci": nil}, ObserveUntil: time.Unix(1e9, 0)},
		}}
		parts, err := proxy.Split(proxy.Config{Policies: policies})
		if err != nil {
			t.Fatal(err)
		}
		if part := parts[slices.IndexFunc(parts, func(p proxy.Part) bool { return p.Kind == proxy.PartPolicy })]; !strings.Contains(string(part.JSON), want) {
			t.Errorf("%s, want %s", part.JSON, want)
		}
		back, err := proxy.Assemble(parts)
		if diff := cmp.Diff(policies, back.Policies); diff != "" {
			t.Error(err, diff)
		}
	}
}
