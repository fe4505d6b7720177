package doctor

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

func TestHostChecksNeedEvidence(t *testing.T) {
	t.Parallel()

	for _, test := range []struct {
		passed client.HostChecks
		want   string
	}{
		{client.HostChecks{Clock: true}, "✓ node a: the clock is within"},
		{client.HostChecks{MeshNames: true}, "✓ node a: applications can resolve"},
		{client.HostChecks{}, "? node a: the clock has not been compared"},
	} {
		node := client.NodeStatus{State: "connected"}
		status, err := json.Marshal(node)
		if err != nil {
			t.Fatal(err)
		}

		var r report
		err = r.nodeHostChecks([]client.Item{{Name: "a", Status: status}}, client.Status{
			Proxies: []client.ProxyStatus{{Node: "a", Connected: true, HostChecks: test.passed}},
		})
		if err != nil {
			t.Fatal(err)
		}

		text := r.text(true)
		marked := strings.Contains(text, "✓")
		if !strings.Contains(text, test.want) || marked != (test.passed != client.HostChecks{}) || r.Failed {
			t.Errorf("%+v: got %q", test, text)
		}
	}
}

func TestLocalHostChecksNeedEvidence(t *testing.T) {
	t.Parallel()

	var r report
	r.localHostChecks(localapi.Status{})

	if text := r.text(true); !strings.Contains(text, "? the clock has not been compared") || strings.Contains(text, "✓") || r.Failed {
		t.Errorf("got %q", text)
	}
}

func TestLocalCheckShowsTraefikWarnings(t *testing.T) {
	t.Parallel()

	problem := catalog.Problem{Code: catalog.ProblemPlan, Kind: "traefik-canary", Severity: catalog.SeverityWarning}
	if alreadyReported(localapi.Status{}, problem) {
		t.Error("the warning is hidden")
	}
}
