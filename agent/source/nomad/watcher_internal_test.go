package nomad

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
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
		all[i].Job.TaskGroups = []group{{Services: []service{{Provider: "nomad", Tags: []string{"mesh.enable"}, Checks: []struct{ Name string }{{}}}}}}
	}
	w := New(Config{Address: standIn.URL}, nil)
	if w.readChecks(t.Context(), all); w.results["sick"]["1"].Status != "failure" || w.failed[1] == nil {
		t.Errorf("%v, %v", w.results, w.failed[1])
	}
}
