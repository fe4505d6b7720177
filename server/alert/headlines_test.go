package alert_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/state"
)

// A problem keeps its summary as it grows, and its cause has the figures.
func TestSummariesOmitChangingFigures(t *testing.T) {
	nodes := []string{"vm-orders", "vm-search", "vm-web", "vm-edge", "vm-ads"}
	api := catalog.Service{Name: "api", Ports: []catalog.ServicePort{{Name: "default"}}}

	isolated := func(store string) func(*simulation, int) []client.Alert {
		return func(_ *simulation, n int) []client.Alert {
			return diagnosis.Servers("", []client.Member{{Name: "s1", Store: store, Contact: catalog.Duration(time.Duration(n) * time.Second)}})
		}
	}
	reported := func(problem catalog.Problem) func(*simulation, int) []client.Alert {
		return func(s *simulation, n int) []client.Alert {
			for _, node := range nodes[:n] {
				put(s, state.NodeStatuses, node, catalog.NodeStatus{FeatureLevel: catalog.FeatureLevel, Problems: []catalog.Problem{problem}})
			}
			time.Sleep(time.Minute) // reports about new instances have to wait

			return s.monitor().Alerts(s.t.Context())
		}
	}
	unreachable := catalog.Problem{
		Code: catalog.ProblemUnreachable, Kind: catalog.ProblemKind(flow.FailureTimeout), Service: "default/db", Node: "vm-db", Instance: "db",
	}

	for name, c := range map[string]struct {
		code   string
		alerts func(s *simulation, size int) []client.Alert
	}{
		"no leader":         {"server_isolated", isolated("")},
		"no store":          {"server_isolated", isolated("etcd")},
		"clock":             {"clock", reported(catalog.Problem{Code: diagnosis.CodeClock, Kind: "behind", Subject: "s1"})},
		"ejection":          {"unreachable", reported(unreachable)},
		"blocked port":      {"port_blocked", reported(unreachable)},
		"quarantined nodes": {"nodes_held", func(_ *simulation, n int) []client.Alert { return diagnosis.Held(nodes[:n]) }},
		"no healthy instance": {"service_down", func(_ *simulation, n int) []client.Alert {
			return diagnosis.Service(api, client.ServiceStatus{Instances: n})
		}},
		"unhealthy instances": {"service_degraded", func(_ *simulation, n int) []client.Alert {
			return diagnosis.Service(api, client.ServiceStatus{Instances: n, Healthy: 1, Problems: []client.HostProblem{{On: nodes[n-1]}}})
		}},
		"unserved port": {diagnosis.CodeServiceChanging, func(_ *simulation, n int) []client.Alert {
			port := client.PortDifference{Port: "default", Unserved: true, Text: fmt.Sprint(n, " instances choose another port")}
			return diagnosis.Service(api, client.ServiceStatus{Differences: []client.PortDifference{port}})
		}},
		"stranded rate limit": {"rate_limit_stranded", func(_ *simulation, n int) []client.Alert {
			return alert.InShares([]ratelimit.Stranded{{Share: float64(n) / 10, Hosts: nodes}})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSimulation(t)

				find := func(size int) client.Alert {
					all := c.alerts(s, size)
					for _, one := range all {
						if one.Code == c.code {
							return one
						}
					}
					t.Fatalf("got %+v, want the code %s", all, c.code)

					return client.Alert{}
				}

				before, after := find(4), find(5)
				if before.ID != after.ID || before.Summary != after.Summary || before.Cause == after.Cause {
					t.Errorf("only the cause should differ:\n%+v\n%+v", before, after)
				}
			})
		})
	}
}
