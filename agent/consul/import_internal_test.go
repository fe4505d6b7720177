package consul

import (
	"fmt"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
)

func TestWeightsKeepTheirRatio(t *testing.T) {
	for want, weights := range map[string][]int{"[100 11 1]": {900, 100, 1}, "[3 1]": {3, 1}} {
		var entries []*api.ServiceEntry
		for _, w := range weights {
			entries = append(entries, &api.ServiceEntry{Node: &api.Node{Address: "10.0.0.1"}, Service: &api.AgentService{Port: w, Weights: api.AgentWeights{Passing: w}}})
		}
		var state source.State
		NewImporter(Config{}, func() string { return "" }).add(&state, "web", entries)
		var got []int
		for _, s := range state.Services {
			got = append(got, s.Definition.Weight)
		}
		if fmt.Sprint(got) != want {
			t.Errorf("%v became %v, want %s; %q", weights, got, want, state.Problems)
		}
	}
}

func TestSidecarPortIsNeverListed(t *testing.T) {
	t.Parallel()

	sidecar := &api.ServiceEntry{Node: &api.Node{Node: "a"}, Service: &api.AgentService{
		Port:  21000,
		Proxy: &api.AgentServiceConnectProxyConfig{DestinationServiceID: "api", LocalServicePort: 8080},
	}}

	listed := new(followed).application(sidecar)
	if listed.Service.Port != 8080 || sidecar.Service.Port != 21000 {
		t.Errorf("listed port %d, and the sidecar has port %d: want 8080 and 21000", listed.Service.Port, sidecar.Service.Port)
	}
}
