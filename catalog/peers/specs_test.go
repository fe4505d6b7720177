package peers_test

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/tests/testutil/check"
)

// exportVersions returns what a peer mesh receives about a service with the instances v1 and v2.
func exportVersions(t *testing.T, specs traffic.Specs, down string) (imported peers.Service) {
	t.Helper()

	definition := catalog.Definition{Name: "api", Namespace: "default", Port: 8080}
	exported := peers.Service{Spec: definition.Service()}

	for _, version := range []string{"v1", "v2"} {
		subsets := specs.Membership(catalog.DefaultPort).Subsets(catalog.Instance{Meta: map[string]string{"version": version}})
		instance := peers.Instance{Node: "vm", ID: version, Address: "192.0.2.1:7443", Ports: []peers.Port{{Name: catalog.DefaultPort, Subsets: subsets}}}

		if version != down {
			instance.Tier = catalog.TierServing
		}

		exported.Instances = append(exported.Instances, instance)
	}

	exported.Select(specs)
	check.NoError(t, json.Unmarshal(check.Must(json.Marshal(exported)), &imported))
	check.NoError(t, imported.Validate())

	return imported
}

// reachedByOldCaller returns the instances that a caller uses if it knows only the fields of 0.7.0.
func reachedByOldCaller(s peers.Service, subset string) string {
	var ids []string

	for _, instance := range s.Instances {
		if instance.Usable() && (subset == "" || slices.Contains(instance.Ports[0].Subsets, subset)) {
			ids = append(ids, instance.ID)
		}
	}

	return strings.Join(ids, " ")
}

func TestCallersWithoutTheRolloutGetSafeInstances(t *testing.T) {
	t.Parallel()

	v1, v2 := traffic.Version{"version": "v1"}, traffic.Version{"version": "v2"}
	shift := func(percent float64, retired ...traffic.Version) *traffic.Shift {
		return &traffic.Shift{To: v2, From: []traffic.Version{v1}, Percent: percent, Retired: retired}
	}

	for name, tc := range map[string]struct {
		shift               *traffic.Shift
		defaultSubset, down string
		unnamed, v1, v2     string
	}{
		"no rollout":                {unnamed: "v1 v2", v1: "v1", v2: "v2"},
		"canary":                    {shift: shift(25), unnamed: "v1", v1: "v1"},
		"canary without old":        {shift: shift(25), down: "v1", unnamed: "v2", v2: "v2"},
		"done":                      {shift: shift(100, v1), unnamed: "v2", v2: "v2"},
		"done with outdated subset": {shift: shift(100, v1), defaultSubset: "v1", unnamed: "v2", v1: "v2", v2: "v2"},
		"rolled back":               {shift: shift(0, v2), unnamed: "v1", v1: "v1"},
		"rolled back without old":   {shift: shift(0, v2), down: "v1"},
	} {
		specs := traffic.Specs{Policy: traffic.ServicePolicy{Name: "api"}, Overlay: traffic.Overlay{Shift: tc.shift}}
		specs.Policy.Settings = traffic.Settings{Subsets: map[string]map[string]string{"v1": v1, "v2": v2}, DefaultSubset: tc.defaultSubset}
		imported := exportVersions(t, specs, tc.down)

		got := [...]string{
			reachedByOldCaller(imported, imported.DefaultSubsets[catalog.DefaultPort]),
			reachedByOldCaller(imported, "v1"), reachedByOldCaller(imported, "v2"),
		}
		if want := [...]string{tc.unnamed, tc.v1, tc.v2}; got != want {
			t.Errorf("%s: unnamed calls, v1 and v2 reach %q, want %q", name, got, want)
		}
	}
}

func TestInvalidSelection(t *testing.T) {
	t.Parallel()

	for _, selection := range []string{
		`{"subsets":{"a,b":{}}}`, `{"default_subset":"v1@new"}`, `{"ports":{"http":{"subsets":{"":{}}}}}`, `{"roles":[{"name":"A B"}]}`,
		`{"shift":{"to":{"version":"v2"},"percent":101}}`, `{"shift":{"to":{"version":"v2"},"sticky":{"cookie":"a","ttl":"1h"}}}`,
	} {
		var service peers.Service

		check.NoError(t, json.Unmarshal([]byte(`{"spec":{"name":"api"},"selection":`+selection+`}`), &service))

		if service.Validate() == nil {
			t.Errorf("%s is accepted", selection)
		}
	}
}
