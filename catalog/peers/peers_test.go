package peers_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog/peers"
)

// TestExamplePorts: who copies the example of an error gets the port of what the field names.
func TestExamplePorts(t *testing.T) {
	t.Parallel()
	bare := []string{"mesh.example.com"}
	for field, peer := range map[string]peers.Peer{
		"advertise": {Name: "site-b", Advertise: bare},
		"servers":   {Name: "site-b", Servers: bare},
	} {
		err := peer.Validate()
		if err == nil || !strings.Contains(err.Error(), `"10.0.0.17:7400" or "[fd00::17]:7400"`) {
			t.Errorf("%s: %v, want an example with the servers' port", field, err)
		}
	}
}
