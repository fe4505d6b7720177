package nomad

import (
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/internal/platform/nomad"
)

func TestOneAllocationFreezesNoOther(t *testing.T) {
	standIn := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.Contains(r.URL.Path, "/broken/") {
			w.WriteHeader(http.StatusInternalServerError)
		}
		_, _ = io.WriteString(w, `{"1": {"Status": "failure"}}`)
	}))
	defer standIn.Close()
	all := []allocation{{ID: "broken"}, {ID: "sick"}}
	for i := range all {
		all[i].Job.TaskGroups = []group{{Services: []service{{Provider: "nomad", Tags: []string{"mesh.enable"}, Checks: []nomad.Check{{}}}}}}
	}
	w := New(Config{Address: standIn.URL}, nil, Connect{})
	if w.readChecks(t.Context(), all); w.results["sick"]["1"].Status != "failure" || w.failed[1] == nil {
		t.Errorf("%v, %v", w.results, w.failed[1])
	}
}

func TestAClientThatShutsDownRemovesNothing(t *testing.T) {
	standIn := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("X-Nomad-Index", "0")
		_, _ = io.WriteString(w, "[]")
	}))
	defer standIn.Close()
	w := New(Config{Address: standIn.URL, NodeID: "n1"}, nil, Connect{})
	w.allocations = []allocation{{ID: "running"}}
	if err := w.followAllocations(t.Context()); err == nil || !strings.Contains(err.Error(), "shuts down") || len(w.allocations) != 1 {
		t.Errorf("got %v and allocations %v", err, w.allocations)
	}
}

// Credential files are renewed in place, so they can be missing, empty or mismatched at any time.
func TestUnusableCredentialsKeepTheLastState(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "missing")

	for setting, cfg := range map[string]Config{
		"nomad.token_file":       {TokenFile: missing},
		"nomad.ca_file":          {CAFile: missing},
		"nomad.certificate_file": {CertificateFile: missing, KeyFile: missing},
	} {
		t.Run(setting, func(t *testing.T) {
			w := New(cfg, nil, Connect{})
			w.allocations = []allocation{{ID: "running"}}
			w.results = map[string]map[string]checkResult{"running": {"1": {Status: "success"}}}

			followErr := w.followAllocations(t.Context())
			w.readChecks(t.Context(), w.allocations)

			for _, err := range []error{followErr, w.failed[1]} {
				if err == nil || !strings.Contains(err.Error(), setting) {
					t.Errorf("got error %v, want one that names %s", err, setting)
				}
			}
			if len(w.allocations) != 1 || w.results["running"]["1"].Status != "success" {
				t.Errorf("got allocations %v and results %v, want them unchanged", w.allocations, w.results)
			}
		})
	}
}
