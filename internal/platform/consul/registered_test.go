package consul_test

import (
	"testing"

	"github.com/meshd/meshd/internal/platform/consul"
)

func TestRegistrationDropsTheCheckOfEnvoysListener(t *testing.T) {
	t.Parallel()

	for sidecarPort, want := range map[string]int{"21000": 1, "8080": 0} {
		objects, err := consul.Parse([]byte(`{"Name": "web", "Port": 8080, "Connect": {"SidecarService": {"Port": ` + sidecarPort +
			`, "Checks": [{"TCP": "192.0.2.1:8080", "Interval": "10s"}]}}}`))
		if err != nil {
			t.Fatal(err)
		}

		if got := consul.ReadRegisteredService(objects[0], consul.Name).Checks; len(got) != want {
			t.Errorf("a sidecar on port %s: got the checks %+v, want %d", sidecarPort, got, want)
		}
	}
}
