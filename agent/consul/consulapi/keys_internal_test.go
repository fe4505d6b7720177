package consulapi

import (
	"testing"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
)

func TestKeyRequests(t *testing.T) {
	d := catalog.Definition{Name: "traefik"}
	registered := source.Service{Definition: d}
	file := source.Service{Definition: d, Lasting: true}
	container := source.Service{Definition: d, Workload: &proxy.Workload{}}
	allocation := source.Service{Definition: d, Listing: consul.Listed{ID: "_nomad-task-1234-group-g-traefik-80"}.Listing(d, nil)}

	own, other := &client.Workload{Allocation: "1234"}, &client.Workload{Allocation: "123"}
	readOnly := denied("read-only")

	for name, row := range map[string]struct {
		request   keyRequest
		instances []source.Service
		want      bool
	}{
		"own service token":          {keyRequest{workload: own}, []source.Service{allocation}, true},
		"own task token":             {keyRequest{workload: own, notOwner: readOnly}, []source.Service{allocation}, false},
		"own task token, listed":     {keyRequest{workload: own, notOwner: readOnly, listed: true}, []source.Service{allocation}, true},
		"other allocation, listed":   {keyRequest{workload: other, listed: true}, []source.Service{allocation}, false},
		"default token":              {keyRequest{}, []source.Service{allocation}, false},
		"default token, listed":      {keyRequest{listed: true}, []source.Service{allocation}, true},
		"read-only token, listed":    {keyRequest{notOwner: readOnly, listed: true}, []source.Service{allocation}, false},
		"registration next to a job": {keyRequest{}, []source.Service{registered, allocation}, false},
		"service file next to a job": {keyRequest{}, []source.Service{file, allocation}, true},
		"registration":               {keyRequest{}, []source.Service{registered}, true},
		"container":                  {keyRequest{}, []source.Service{container}, false},
		"container, listed":          {keyRequest{listed: true}, []source.Service{container}, true},
		"no instance, listed":        {keyRequest{listed: true}, nil, false},
	} {
		row.request.service = d.Ref()

		if err := row.request.check("vm-a", row.instances); (err == nil) != row.want {
			t.Errorf("%s: got %v, want allowed = %v", name, err, row.want)
		}
	}
}
