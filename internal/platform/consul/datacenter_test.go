package consul_test

import (
	"testing"

	"github.com/meshd/meshd/internal/platform/consul"
)

func TestUpstreamsInOtherDatacentersGoToPeers(t *testing.T) {
	tests := []struct{ datacenter, peer, local, want string }{
		{local: "dc1", want: "api"},
		{want: "api"},
		{datacenter: "dc1", local: "dc1", want: "api"},
		{datacenter: "DC1", local: "dc1", want: "api"},
		{datacenter: "dc2", local: "dc1", want: "dc2:api"},
		{datacenter: "US_East", local: "dc1", want: "us-east:api"},
		{datacenter: "dc1", want: "dc1:api"},
		{peer: "dc1", local: "dc1", want: "dc1:api"},
		{datacenter: "dc2", peer: "partner", local: "dc1", want: "partner:api"},
	}

	for _, test := range tests {
		upstream := map[string]any{
			"destination_name": "api", "local_bind_port": 9000.0, "datacenter": test.datacenter, "destination_peer": test.peer,
		}

		var s consul.Service
		s.ReadSidecar(consul.NewObject(map[string]any{"proxy": map[string]any{"upstreams": []any{upstream}}}), consul.Name)

		got := s.Datacenters.Resolve(s.Definition.Upstreams, test.local)
		if len(got) != 1 || got[0].Service != test.want {
			t.Errorf("%+v: got %+v", test, got)
		}
	}
}
