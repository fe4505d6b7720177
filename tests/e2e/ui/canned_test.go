//go:build integration

package ui_test

import (
	"encoding/json"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// TestBorders has no mesh: the script answers for the server, whose address is never dialed.
func TestBorders(t *testing.T) {
	runScript(t, "borders", "SERVER=127.0.0.1")
}

// TestVisuals checks the service map, charts and nested alerts against canned responses.
func TestVisuals(t *testing.T) {
	runScript(t, "visuals", "SERVER=127.0.0.1")
}

// TestDiagnosis checks that each page leads from a failing site toward the cause, against canned responses.
func TestDiagnosis(t *testing.T) {
	runScript(t, "diagnosis", "SERVER=127.0.0.1")
}

// TestAdoption checks direct calls on the map, and the stage form, against canned responses.
func TestAdoption(t *testing.T) {
	workload, err := json.Marshal(client.DirectEndpoint{
		Service: catalog.Name{Namespace: "default", Name: "wiki"}, Node: "app", Unit: "wiki.service", Captured: true,
	})
	if err != nil {
		t.Fatal(err)
	}

	runScript(t, "adoption", "SERVER=127.0.0.1", "WORKLOAD="+string(workload))
}
