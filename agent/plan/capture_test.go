package plan_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// TestAmbiguousAddress: an address stays captured, however many instances or nodes have it.
func TestAmbiguousAddress(t *testing.T) {
	t.Parallel()
	const allowed, denied, unknown = "allowed", "denied", "not subscribed"
	type instance struct{ service, node, binding, access string }
	for name, row := range map[string]struct {
		instances []instance
		otherNode bool   // also lists the address, and has no instance
		want      string // the service, "denied: " and the reason, or "" if the proxy has to ask
	}{
		"first allowed":         {instances: []instance{{"db", "b", "", allowed}, {"db-ro", "b", "", denied}}, want: "db"},
		"second allowed":        {instances: []instance{{"db", "b", "", denied}, {"db-ro", "b", "", allowed}}, want: "db-ro"},
		"both allowed":          {instances: []instance{{"db-ro", "b", "", allowed}, {"db", "b", "", allowed}}, want: "db"},
		"both denied":           {instances: []instance{{"db", "b", "", denied}, {"db-ro", "b", "", denied}}, want: "denied: "},
		"new one":               {instances: []instance{{"admin", "b", "", unknown}, {"db", "b", "", allowed}}, want: "db"},
		"denied and new one":    {instances: []instance{{"db", "b", "", denied}, {"db-ro", "b", "", unknown}}},
		"host before container": {instances: []instance{{"cache", "b", "net1", allowed}, {"db", "b", "", denied}}, want: "denied: "},
		"exact address":         {instances: []instance{{"cache", "b", "", allowed}, {"db", "b", "10.0.0.2", allowed}}, want: "db"},
		"one container allowed": {instances: []instance{{"cache", "b", "net1", denied}, {"db", "b", "net2", allowed}}, want: "db"},
		"two containers":        {instances: []instance{{"cache", "b", "net1", allowed}, {"db", "b", "net2", allowed}}, want: "denied: several applications"},
		"two nodes":             {instances: []instance{{"db", "a", "", allowed}, {"db-ro", "b", "", allowed}}, want: "denied: several nodes"},
		"node without the port": {instances: []instance{{"db", "a", "", allowed}}, otherNode: true, want: "denied: several nodes"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			app, listed := catalog.Definition{Name: "app"}, map[string][]byte{}
			topics := map[view.Topic]map[string][]byte{view.Listed(): listed}
			if row.otherNode {
				listed["node/other"] = []byte(`["10.0.0.2"]`)
			}
			for n, i := range row.instances {
				listed["default/"+i.service+"/"+i.node+"/1"] = fmt.Appendf(nil, `{"default":["10.0.0.2:5432"],"@%s":null}`, i.binding)
				if i.access == unknown {
					continue
				}
				upstream := catalog.Upstream{Service: i.service, LocalPort: uint16(9000 + n)}
				items := map[string][]byte{"service": fmt.Appendf(nil, `{"name":%q,"ports":[{"name":"default","protocol":"tcp"}]}`, i.service)}
				if i.access == denied {
					items["denied"] = []byte(`{"reason":"no intention"}`)
				}
				app.Upstreams, topics[view.Upstream(app.Ref(), upstream.Ref())] = append(app.Upstreams, upstream), items
			}
			seen := view.NewSnapshot(catalog.Position{}, topics)
			listing := seen.Listing(nil)
			if got := fmt.Sprint(listing.Addresses); got != "[10.0.0.2:5432]" {
				t.Errorf("captured addresses: %s", got)
			}
			config, _ := plan.Build(plan.Inputs{
				TrustDomain: "example.com", View: seen, Listing: listing, Definitions: []catalog.Definition{app},
				Captured: []plan.Captured{{Source: app.Ref(), Port: 15000, Via: []netip.Addr{netip.MustParseAddr("240.0.0.0")}}},
			})
			var cluster, got string
			for _, l := range config.Listeners {
				for _, d := range l.Destinations {
					if d.Instance {
						cluster += d.Cluster
					}
				}
			}
			for _, c := range config.Clusters {
				if c.Name == cluster {
					if got = c.Service.Name; c.Denied != "" {
						got = "denied: " + c.Denied
					}
				}
			}
			if got != row.want && (!strings.HasPrefix(row.want, "denied") || !strings.HasPrefix(got, row.want)) {
				t.Errorf("the address leads to %q, want %q", got, row.want)
			}
		})
	}
}
