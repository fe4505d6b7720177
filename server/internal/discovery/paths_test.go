package discovery_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/discovery"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestPathVerdicts(t *testing.T) {
	t.Parallel()

	reporting := func(result observation.ProbeResult) discovery.Response {
		return discovery.Response{Report: observation.Report{Paths: observation.PathResults{0: result}}}
	}
	passed := reporting(observation.ProbeResult{Passed: true})
	failed := reporting(observation.ProbeResult{Failed: true, Reason: "timed\x1bout"})
	unsure := reporting(observation.ProbeResult{Reason: "Envoy"})
	noResult, silent := discovery.Response{}, discovery.Response{Unknown: discovery.Silent}

	for _, tc := range []struct {
		caller, destination discovery.Response
		address, want       string
	}{
		{passed, passed, "192.0.2.2:80", "good//"},
		{failed, unsure, "192.0.2.2:80", "bad/mesh-port/timed?out"},
		{passed, failed, "192.0.2.2:80", "bad/application/timed?out"},
		{failed, silent, "192.0.2.2:80", "no-evidence/mesh-port/node b is not responding"},
		{unsure, passed, "192.0.2.2:80", "no-evidence/mesh-port/Envoy"},
		{noResult, passed, "192.0.2.2:80", "no-evidence/mesh-port/node a could not run the test"},
		{passed, noResult, "192.0.2.2:80", "no-evidence/application/node b could not run the test"},
		{passed, passed, "192.0.2.2:22", "no-evidence/mesh-port/the instance has no port 22"},
	} {
		tester := discovery.PathTester{
			Resolve: func(client.CallPath) (catalog.Instance, string) {
				return catalog.Instance{MeshAddress: "192.0.2.9:7443", Ports: []catalog.InstancePort{{Port: 80}}}, ""
			},
			Discover: func(query discovery.Query) (map[string]discovery.Response, error) {
				probes := query.Test.Probes
				if len(probes) != 1 || probes[0].Node == "a" && probes[0].MeshPort.Address != "192.0.2.9:7443" {
					t.Errorf("got %+v, want one shared probe of the registered instance", probes)
				}

				return map[string]discovery.Response{"a": tc.caller, "b": tc.destination}, nil
			},
		}

		path := client.CallPath{From: "a", To: "b", Address: netip.MustParseAddrPort(tc.address)}
		result := check.Must(tester.Test(client.PathTestRequest{Paths: []client.CallPath{path, path}})).Paths[1]

		if got := fmt.Sprintf("%s/%s/%s", result.Verdict, result.Hop, result.Reason); got != tc.want {
			t.Errorf("got %q, want %q", got, tc.want)
		}
	}
}

func TestPathOverAnotherNetworkHasASource(t *testing.T) {
	t.Parallel()

	link := observation.Link{From: netip.MustParseAddr("192.0.2.1"), To: netip.MustParseAddr("192.0.2.2")}
	tester := discovery.PathTester{
		Resolve: func(client.CallPath) (catalog.Instance, string) {
			return catalog.Instance{Ports: []catalog.InstancePort{{Port: 80}}}, ""
		},
		Discover: func(discovery.Query) (map[string]discovery.Response, error) {
			return map[string]discovery.Response{"a": {Report: observation.Report{Paths: observation.PathResults{0: {Link: link}}}}}, nil
		},
	}

	for dialed, want := range map[string]netip.Addr{"192.0.2.2:80": {}, "198.51.100.2:80": link.From} {
		path := client.CallPath{From: "a", To: "b", Address: netip.MustParseAddrPort(dialed)}

		got := check.Must(tester.Test(client.PathTestRequest{Paths: []client.CallPath{path}})).Paths[0].Source
		if got != want {
			t.Errorf("the path to %s has the source %v, want %v", dialed, got, want)
		}
	}
}
