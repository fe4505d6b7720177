package dns

import (
	"testing"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestListenersLeavePublishedPortFree(t *testing.T) {
	cfg := Config{}.WithDefaults()
	network := netns.Namespace{Inode: 7}

	for published, want := range map[string]bool{
		source.PortKey(53, catalog.ProtocolUDP): false,
		source.PortKey(53, catalog.ProtocolTCP): false,
		source.PortKey(80, catalog.ProtocolTCP): true,
	} {
		service := source.Service{
			Definition: catalog.Definition{Name: "resolver-ui", Port: 80},
			Network:    network,
			Published:  map[string]string{published: "10.0.0.1:53"},
		}
		places := listenPlaces(cfg, &source.Snapshot{Services: []source.Service{service}})

		_, listens := places[listenAddress{network.Name(), cfg.ContainerAddress}]
		if listens != want {
			t.Errorf("with port %s published, listening in the container is %t, want %t", published, listens, want)
		}
	}
}
