package stored_test

import (
	"encoding/json"
	"log/slog"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/capture"
	agentcheck "github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/tests/testutil/check"
)

// checkConsulRegistrations loads the service and the node check that were registered through the Consul API.
func checkConsulRegistrations(t *testing.T, dir string) {
	t.Helper()

	log := slog.New(slog.NewTextHandler(t.Output(), nil))
	api := consulapi.New(consulapi.Config{}, consulapi.Host{
		Log: log,
		Dir: check.Must(statedir.Open(filepath.Join(dir, "agent"))),
	})
	api.Load()

	services := api.State().Services
	if len(services) != 1 {
		t.Fatalf("the registrations are %+v, want one", services)
	}
	billing := services[0]
	if billing.Definition.Name != "billing" || len(billing.Definition.Checks) != 1 || len(billing.Definition.Upstreams) != 1 || len(billing.Datacenters) != 1 {
		t.Errorf("the registration is %+v, want billing with a check, and an upstream in another datacenter", billing)
	}

	if states := consulapi.NodeStates(agentcheck.New(agentcheck.Config{Log: log}), api.NodeChecks); len(states) != 1 {
		t.Errorf("the node checks are %+v, want one", states)
	}
}

// checkCaptureRules checks that decoding and encoding the saved rules changes nothing.
func checkCaptureRules(t *testing.T, dir string) {
	t.Helper()

	data := check.Must(check.Must(statedir.Open(filepath.Join(dir, "agent"))).Read("capture.json"))

	var decoded struct {
		Networks map[string]capture.Rules `json:"networks"`
	}
	check.NoError(t, json.Unmarshal(data, &decoded))
	if len(decoded.Networks[""].Callers) == 0 {
		t.Fatalf("the archive captures no service: %s", data)
	}

	var want, got map[string]any
	check.NoError(t, json.Unmarshal(data, &want))
	check.NoError(t, json.Unmarshal(check.Must(json.Marshal(decoded)), &got))
	if diff := cmp.Diff(want["networks"], got["networks"]); diff != "" {
		t.Errorf("rules (-want +got):\n%s", diff)
	}
}
