package agent_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// Clustered software advertises the address that it is bound to.
func TestClusterMemberIsNotToldToBindToLoopback(t *testing.T) {
	t.Parallel()

	b := newBench(t)
	_, port := occupy(t, "tcp4", "0.0.0.0:0")
	b.write("services.d/nats.hcl", fmt.Sprintf("service \"nats\" { port = %d }", port))
	b.server.Put(view.Node(), "spec", mustJSON(t, catalog.Node{Name: "vm-a", Services: []string{"*"}, Addresses: []string{"192.0.2.1"}}))
	b.start()

	status := b.status("loaded", func(s localapi.Status) bool { return len(s.Instances) == 1 && s.NodeRecord != nil })
	if findings := strings.Join(status.Findings, "\n"); strings.Contains(findings, "bind it") || !strings.Contains(findings, "set protect = true") {
		t.Errorf("unexpected advice: %s", findings)
	}
}

func TestAdoptableServiceIsNotToldToBindToLoopback(t *testing.T) {
	t.Parallel()

	b := newBench(t)
	_, port := occupy(t, "tcp4", "0.0.0.0:0")
	b.write("services.d/web.hcl", fmt.Sprintf("service \"web\" {\n port = %d\n adoptable = true\n}\n", port))
	b.start()

	status := b.status("loaded", func(s localapi.Status) bool { return len(s.Instances) == 1 })
	for _, finding := range status.Findings {
		if strings.Contains(finding, "bind it to") {
			t.Errorf("unexpected advice: %s", finding)
		}
	}
}
