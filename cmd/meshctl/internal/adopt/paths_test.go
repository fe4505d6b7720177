package adopt_test

import (
	"encoding/json"
	"net/http"
	"net/netip"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func (r *rig) servePathTest(w http.ResponseWriter, request *http.Request) {
	if r.pathResults == nil {
		request.URL.Path = "/v1/unknown"
		r.forward(w, request)

		return
	}

	var test client.PathTestRequest
	_ = json.NewDecoder(request.Body).Decode(&test) // an invalid request gets no results

	var response client.PathTest
	for _, path := range test.Paths {
		result := r.pathResults[path.To]
		result.CallPath = path
		response.Paths = append(response.Paths, result)
	}

	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(response)
}

func blockedAt(hop string) client.TestedPath {
	return client.TestedPath{Verdict: client.VerdictBad, Hop: hop, Reason: "timed out"}
}

func TestABlockedPathStopsOnlyStepsForward(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	for hop, text := range map[string]string{client.HopMeshPort: "✗ Blocked at the mesh port on b", client.HopApplication: "✗ Blocked at the last hop on b"} {
		r.edit(func() { r.pathResults = map[string]client.TestedPath{"b": blockedAt(hop)} })

		for _, flag := range []string{"--dry-run", "--yes"} {
			r.run(3, "adopt --all --to closed "+flag, text, "web on a → 192.0.2.2:3306: timed out", "db stays at seen", "use --force", "~enforced")
		}
	}

	r.wantStage(catalog.StageSeen)
	r.run(4, "intention get web db")

	r.run(0, "adopt db --to closed --yes --force", "✗ Blocked")
	r.run(0, "adopt db --to closed --keep-open db", "~Blocked")
	r.run(0, "adopt db --back --to seen", "~Blocked")
}

func TestABlockedPathThatIsUnusedOnlyWarns(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.put(client.KindNode, `{"name": "c", "services": ["db"]}`)

	r.edit(func() {
		standby := r.discovery.Workloads[0]
		standby.Node = "c"
		standby.Ports = []client.DiscoveredPort{{Name: "default", Port: 3306, Addresses: []netip.AddrPort{netip.MustParseAddrPort("192.0.2.3:3306")}}}

		r.discovery.Hosts[2].Unknown = ""
		r.discovery.Workloads = append(r.discovery.Workloads, standby)
		r.pathResults = map[string]client.TestedPath{"b": {Verdict: client.VerdictGood}, "c": blockedAt(client.HopMeshPort)}
	})

	r.run(0, "adopt db --to routed --dry-run", "! Blocked at the mesh port on c", "but not the application: web on a → 192.0.2.2:3306\n")
}

func TestAWatchIsGoodOnlyIfItSawAResponse(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db")

	for _, tc := range []struct {
		counts        flow.Counts
		tcp           flow.TCPCounts
		verdict, text string
	}{
		{flow.Counts{}, flow.TCPCounts{}, "no-evidence", "? Watched for"},
		{flow.Counts{Sessions: 5}, flow.TCPCounts{Open: 5, Sent: 50}, "no-evidence", "? Watched web"},
		{flow.Counts{Sessions: 5}, flow.TCPCounts{Sent: 50, Received: 50}, "good", "✓ Watched web"},
		{flow.Counts{Requests: 5, Abandoned: 5}, flow.TCPCounts{}, "bad", "! Watched web"},
	} {
		r.edit(func() {
			r.after = traffic("web", tc.counts)
			r.after[0].TCPCounts = tc.tcp
		})

		var report struct{ Steps []struct{ Verdict string } }
		check.NoError(t, json.Unmarshal(r.run(0, "adopt db --to routed --yes -o json", tc.text), &report))

		if got := report.Steps[len(report.Steps)-1].Verdict; got != tc.verdict {
			t.Errorf("%+v: the verdict is %q", tc, got)
		}

		r.run(0, "adopt db --back")
	}
}

func TestABlockedPathOfARoutedCallerStopsAStepOnlyWhileItCalls(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	r.edit(func() {
		r.discovery.Calls[0].Idle = catalog.Duration(24 * time.Hour)
		r.pathResults = map[string]client.TestedPath{"b": blockedAt(client.HopMeshPort)}
	})
	r.run(3, "adopt db --to routed --yes", "✗ Blocked")
	r.run(0, "adopt db --to routed --yes --force")
	r.run(0, "adopt db --to enforced --dry-run", "! Blocked")

	r.edit(func() { r.before = traffic("web", flow.Counts{Sessions: 1}) })
	r.run(3, "adopt db --to enforced --dry-run", "✗ Blocked")

	r.edit(func() { r.before, r.discovery.Calls[0].Open = nil, 1 })
	r.run(3, "adopt db --to enforced --dry-run", "✗ Blocked")
}

func TestABusyPoolIsNoEvidenceForANewConnection(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to routed --yes")

	r.edit(func() {
		r.before = traffic("web", flow.Counts{Sessions: 5})
		r.before[0].TCPCounts = flow.TCPCounts{Open: 5, Sent: 50, Received: 50}
		r.after = traffic("web", flow.Counts{Sessions: 1})
		r.after[0].TCPCounts = flow.TCPCounts{Open: 6, Sent: 900, Received: 900}
	})

	r.run(0, "adopt db --to enforced --yes", "? Watched web", "it opened 1 connection, but")
}

func TestPreviewWarnsOfANewSourceAddress(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	connectFrom := func(source string) {
		r.edit(func() {
			r.pathResults = map[string]client.TestedPath{"b": {Verdict: client.VerdictGood, Source: netip.MustParseAddr(source)}}
		})
	}

	connectFrom("192.0.2.1")
	r.run(0, "adopt db --to routed --dry-run", "~will come from")

	connectFrom("198.51.100.1")
	r.run(0, "adopt db --to routed --yes", "! Calls from a will come from 198.51.100.1 instead of 192.0.2.1")
	r.run(0, "adopt db --to enforced --dry-run", "~will come from")
}
