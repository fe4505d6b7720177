package catalog_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

func TestLocate(t *testing.T) {
	t.Parallel()
	i := catalog.Instance{
		MeshAddress: "10.0.0.1:7443",
		Ports: []catalog.InstancePort{
			{Name: "plain", Port: 1},
			{Name: "moved", Port: 2, Default: true},
			{Name: "alias", Port: 2, Alias: true},
			{Name: "hidden", Port: 3},
			{Name: "link", Port: 4},
			{Name: "broken", Port: 5},
		},
		Listing: catalog.Listing{Ports: map[string]string{"moved": "10.0.0.2:20", "hidden": "", "link": "[fe80::7]:80", "broken": "10.0.0.2:70000"}},
	}
	for port, want := range map[string]catalog.Location{
		"plain": {Host: "10.0.0.1", Port: 1}, "moved": {Host: "10.0.0.2", Port: 20}, "alias": {Host: "10.0.0.2", Port: 20},
		"hidden": {}, "link": {}, "broken": {}, "unknown": {},
	} {
		if got := i.Locate(port, true); got != want {
			t.Errorf("%s: got %+v, want %+v", port, got, want)
		}
	}
	i.Listing.Captured = true
	if with, without := i.Locate("hidden", true), i.Locate("hidden", false); with != (catalog.Location{Host: "10.0.0.1", Port: 3}) || without.Host != "" {
		t.Errorf("on a captured node: got %+v with capture and %+v without", with, without)
	}
	for _, bad := range []catalog.Listing{i.Listing, {Tags: []string{strings.Repeat("t", 128<<10)}}, {Consul: []byte("{")}} {
		if bad.Validate() == nil {
			t.Errorf("%.80v is valid", bad)
		}
	}
}
