package capture_test

import (
	"testing"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
)

// TestWithoutAView: the rules follow the host's files, and keep what the servers told last.
func TestWithoutAView(t *testing.T) {
	t.Parallel()
	dir, err := statedir.Open(t.TempDir() + "/state")
	if err == nil {
		err = dir.Write("capture.json", []byte(`{"mode": "on", "networks": {"": {"ranges": ["198.18.0.0/15"], "instances": ["192.0.2.1:80"],
			"callers": [{"service": "default/web", "user": 1000, "port": 15100}]}}}`))
	}
	if err != nil {
		t.Fatal(err)
	}
	k := capture.Open(capture.Agent{Dir: dir, Inputs: func() capture.Inputs {
		return capture.Inputs{Services: &source.Snapshot{Services: []source.Service{{Definition: ofUser("web", "1001")}}}}
	}})
	k.Update(t.Context())
	if r := k.Rules()[0]; r.Callers[0].User != 1001 || len(r.Instances) != 1 || r.Ranges[0].String() != "198.18.0.0/15" {
		t.Errorf("%+v", r)
	}
}
