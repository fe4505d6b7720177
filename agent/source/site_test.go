package source_test

import (
	"testing"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestSiteResolvesDatacenters(t *testing.T) {
	t.Parallel()

	tests := map[string]struct {
		site source.Site
		want string
	}{
		"single site without a name": {source.Site{PeersKnown: true}, "api"},
		"unrelated peer":             {source.Site{PeersKnown: true, Peers: []string{"dc3"}}, "api"},
		"peer of that name":          {source.Site{PeersKnown: true, Peers: []string{"dc-2"}}, "dc-2:api"},
		"unknown peers":              {source.Site{}, "dc-2:api"},
		"another name":               {source.Site{Datacenter: "dc1", PeersKnown: true}, "dc-2:api"},
		"own name":                   {source.Site{Datacenter: "dc_2"}, "api"},
		"own name and a peer":        {source.Site{Datacenter: "dc_2", PeersKnown: true, Peers: []string{"dc-2"}}, "api"},
	}

	for name, test := range tests {
		var service source.Service
		service.Definition.Upstreams = []catalog.Upstream{{Service: "api", LocalPort: 9000}, {Service: "api", LocalPort: 9001}}
		service.Datacenters.Add(service.Definition.Upstreams[0], "DC_2")

		got := test.site.Resolve(service).Definition.Upstreams
		if got[0].Service != test.want || got[1].Service != "api" {
			t.Errorf("%s: got %s and %s, want %s and api", name, got[0].Service, got[1].Service, test.want)
		}

		if service.Definition.Upstreams[0].Service != "api" {
			t.Errorf("%s: the source's definition was modified", name)
		}
	}
}
