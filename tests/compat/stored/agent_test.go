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

// hostArchives returns the archives that hold Consul API registrations, capture rules and the contents of etcd, by release.
// 0.1.0 had none of these.
func hostArchives() map[string]string {
	archives := map[string]string{}

	for version, recorded := range recordings {
		switch {
		case recorded.level >= 9:
			archives[version] = filepath.Join("testdata", version+".tar.gz")
		case recorded.level > 1:
			archives[version] = filepath.Join("testdata", version+"-supplement.tar.gz")
		}
	}

	return archives
}

func TestReleasedHostState(t *testing.T) {
	t.Parallel()

	for version, archive := range hostArchives() {
		t.Run(version, func(t *testing.T) {
			t.Parallel()

			dir := extract(t, archive)
			checkConsulRegistrations(t, dir, recordings[version].level)
			checkCaptureRules(t, dir)
		})
	}
}

// checkConsulRegistrations loads the service and the node check that were registered through the Consul API.
func checkConsulRegistrations(t *testing.T, dir string, level int) {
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
	if billing.Definition.Name != "billing" || len(billing.Definition.Checks) != 1 || len(billing.Definition.Upstreams) != 1 {
		t.Errorf("the registration is %+v, want billing with a check and an upstream", billing)
	}

	// Releases before 0.7.0 didn't store an upstream's datacenter.
	if stored := level >= 9; (len(billing.Datacenters) == 1) != stored || billing.Registration.LostDatacenters == stored {
		t.Errorf("the datacenters are %v, and LostDatacenters is %v", billing.Datacenters, billing.Registration.LostDatacenters)
	}

	// 0.2.0 had no node checks.
	if states := consulapi.NodeStates(agentcheck.New(agentcheck.Config{Log: log}), api.NodeChecks); level > 4 && len(states) != 1 {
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
