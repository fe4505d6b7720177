package discovery_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/internal/discovery"
)

func TestLostCallsAreRedactedAndMerged(t *testing.T) {
	m := newMesh()
	m.addCapturedCall()
	m.addCapturedCall()
	m.app.Outbound[1].Lost = observation.Lost{Connections: 2}
	m.app.Outbound[2].Lost = observation.Lost{Connections: 3, Blocked: true}
	m.app.Outbound[2].User = "root"

	graph, reader := discovery.Build(m.input(t)), admin
	if lost := graph.View(reader).Lost; len(lost) != 2 || lost[0].Destination.Service != db {
		t.Errorf("an administrator sees %+v, want two calls to db", lost)
	}

	reader.Node = func(string) bool { return false }
	lost := graph.View(reader).Lost
	if len(lost) != 1 || lost[0].Connections != 5 || !lost[0].Blocked || lost[0].Source.Unit != "" {
		t.Errorf("a service's owner sees %+v, want their sum without a unit", lost)
	}

	reader.Service = func(catalog.Name) bool { return false }
	if hidden := graph.View(reader).Lost; len(hidden) > 0 {
		t.Errorf("an unauthorized client sees %+v", hidden)
	}
}
