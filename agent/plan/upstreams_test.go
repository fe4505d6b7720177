package plan_test

import (
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy"
)

func TestFindUpstreams(t *testing.T) {
	t.Parallel()

	test := observation.UpstreamTest{
		Source:      catalog.Name{Namespace: "default", Name: "web"},
		Destination: catalog.Name{Namespace: "default", Name: "api"},
	}
	calls := func(service string) catalog.Definition {
		return catalog.Definition{Upstreams: []catalog.Upstream{{Service: service}}}
	}
	captures := func(service string) proxy.Config {
		listener := proxy.Listener{Kind: proxy.ListenCaptured, Source: spiffe.Service("t.mesh", "default", service)}
		return proxy.Config{Listeners: []proxy.Listener{listener}}
	}

	for name, row := range map[string]struct {
		definition catalog.Definition
		config     proxy.Config
		missing    bool
	}{
		"declared":            {definition: calls("api")},
		"misspelled":          {definition: calls("apis"), missing: true},
		"in a peer mesh":      {definition: calls("east:api"), missing: true},
		"forward proxy":       {definition: catalog.Definition{ForwardProxy: &catalog.ForwardProxy{}}},
		"captured":            {config: captures("web")},
		"another is captured": {config: captures("cron"), missing: true},
		"a route's target":    {config: proxy.Config{Clusters: []proxy.Cluster{{Name: "default/web>default/api:main"}}}},
	} {
		row.definition.Name = "web"
		services := []source.Service{{Definition: row.definition}, {Definition: catalog.Definition{Name: "cron"}}}

		if got := plan.FindUpstreams(row.config, services, test); len(got) != 1 || got[0].Missing != row.missing {
			t.Errorf("%s: got %+v, want missing = %t", name, got, row.missing)
		}
	}
}
