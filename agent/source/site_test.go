package source_test

import (
	"testing"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestSiteResolvesDatacenters(t *testing.T) {
	t.Parallel()

	tests := map[string]struct {
		site             source.Site
		datacenter, want string
	}{
		"unnamed site":                   {source.Site{PeersKnown: true}, "DC_2", "dc-2:api"},
		"unrelated peer":                 {source.Site{PeersKnown: true, Peers: []string{"dc3"}}, "DC_2", "dc-2:api"},
		"peer of that name":              {source.Site{PeersKnown: true, Peers: []string{"dc-2"}}, "DC_2", "dc-2:api"},
		"default name":                   {source.Site{PeersKnown: true}, "DC1", "api"},
		"default name and another peer":  {source.Site{PeersKnown: true, Peers: []string{"dc2"}}, "dc1", "api"},
		"peer with the default name":     {source.Site{PeersKnown: true, Peers: []string{"dc1"}}, "dc1", "dc1:api"},
		"default name and unknown peers": {source.Site{}, "dc1", "dc1:api"},
		"default name at a named site":   {source.Site{Datacenter: "east", PeersKnown: true}, "dc1", "dc1:api"},
		"own name":                       {source.Site{Datacenter: "dc_2"}, "DC_2", "api"},
		"own name and a peer":            {source.Site{Datacenter: "dc_2", PeersKnown: true, Peers: []string{"dc-2"}}, "DC_2", "api"},
	}

	for name, test := range tests {
		var service source.Service
		service.Definition.Upstreams = []catalog.Upstream{{Service: "api", LocalPort: 9000}, {Service: "api", LocalPort: 9001}}
		service.Datacenters.Add(service.Definition.Upstreams[0], test.datacenter)

		got := test.site.Resolve(service).Definition.Upstreams
		if got[0].Service != test.want || got[1].Service != "api" {
			t.Errorf("%s: got %s and %s, want %s and api", name, got[0].Service, got[1].Service, test.want)
		}

		if service.Definition.Upstreams[0].Service != "api" {
			t.Errorf("%s: the source's definition was modified", name)
		}
	}
}
