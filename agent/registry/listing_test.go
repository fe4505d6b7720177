package registry_test

import (
	"encoding/json"
	"testing"

	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestListedAddress(t *testing.T) {
	t.Parallel()
	for address, want := range map[string]string{"": "10.0.0.1", "10.0.0.1": "10.0.0.1", "10.0.0.2": "10.0.0.2"} {
		s := source.Service{Definition: catalog.Definition{Name: "api", Port: 8080, Address: address}}
		all, err := registry.Registrations([]source.Service{s}, "a", "", "10.0.0.1:7443", func(source.Service) catalog.InstanceStatus { return catalog.InstanceStatus{} })
		if err != nil {
			t.Fatal(err)
		}
		var i catalog.Instance
		if err := json.Unmarshal(all[0].GetInstance(), &i); err != nil {
			t.Fatal(err)
		}
		if got := i.Locate(catalog.DefaultPort, false); got != (catalog.Location{Host: want, Port: 8080}) || i.Validate() != nil {
			t.Errorf("address %q: got %+v (%v), want %s:8080", address, got, i.Validate(), want)
		}
	}
}
