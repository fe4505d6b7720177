package capture_test

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestStagesAffectOnlyAcceptedPorts(t *testing.T) {
	t.Parallel()

	web, ssh := ofUser("web", "1000"), []netip.AddrPort{netip.MustParseAddrPort("192.0.2.1:22")}
	in := capture.Inputs{
		Services: &source.Snapshot{}, Ranges: catalog.VirtualRanges{}.WithDefaults("mesh"),
		Stages: capture.Stages{
			Local: map[catalog.Name]capture.LocalStage{}, Enforced: ssh, Routed: map[catalog.Name][]netip.AddrPort{web.Ref(): ssh},
		},
	}

	for _, def := range []catalog.Definition{
		web,
		{Name: "accepted", Port: 1001, Adoptable: true},
		{Name: "permissive", Port: 1002, Adoptable: true, Protect: true, Permissive: time.Now().Add(time.Hour)},
		{Name: "protected", Ports: []catalog.DefinitionPort{{Name: "public", Port: 1003}}, Adoptable: true, Protect: true},
		{Name: "open", Ports: []catalog.DefinitionPort{{Name: "public", Port: 1004}}, Adoptable: true},
		{Name: "unaccepted", Port: 1005},
		{Name: "neighbor", Port: 1005, Address: "127.0.0.2", Adoptable: true},
		{Name: "ssh", Port: 22, Adoptable: true},
	} {
		in.Services.Services = append(in.Services.Services, source.Service{Definition: def, Lasting: true})
		in.Stages.Local[def.Ref()] = capture.LocalStage{Stage: catalog.StageClosed, OpenPorts: []string{"public"}}
	}

	plan := check.Must(capture.Preview(t.Context(), in, nil))

	var closed []uint16

	for _, port := range plan.Protected {
		if port.Permissive.IsZero() {
			closed = append(closed, port.Port)
		}
	}

	if !slices.Equal(closed, []uint16{1001, 1002, 1003}) {
		t.Errorf("the closed ports are %v, want 1001 to 1003", closed)
	}

	if strings.Contains(plan.Rules, "192.0.2.1") {
		t.Errorf("SSH is redirected:\n%s", plan.Rules)
	}
}

func TestOnlyAdoptedAddressesAreHeld(t *testing.T) {
	t.Parallel()

	listed, adopted := netip.MustParseAddrPort("192.0.2.1:5432"), netip.MustParseAddrPort("192.0.2.2:6379")
	in := capture.Inputs{
		Services:  &source.Snapshot{Services: []source.Service{{Definition: ofUser("web", "1000")}}},
		Ranges:    catalog.VirtualRanges{}.WithDefaults("mesh"),
		Instances: []netip.AddrPort{listed},
	}

	in.Stages.Enforced = []netip.AddrPort{listed}
	if rules := check.Must(capture.Preview(t.Context(), in, nil)).Rules; strings.Contains(rules, "ttl set") {
		t.Errorf("an address that a node lists is held:\n%s", rules)
	}

	in.Stages.Enforced = []netip.AddrPort{listed, adopted}
	rules := check.Must(capture.Preview(t.Context(), in, nil)).Rules

	if strings.Count(rules, "goto held") != 1 || !strings.Contains(rules, "proto-dst 6379 ct original ip daddr { 192.0.2.2/32 } goto held") {
		t.Errorf("want only %s held:\n%s", adopted, rules)
	}
}

// A rollback can remove the last adopted address while the proxy is holding a SYN for it.
func TestAgentSYNsPassUntilTheProxyForgetsItsAddresses(t *testing.T) {
	t.Parallel()

	for _, inProxy := range []bool{true, false} {
		in := capture.Inputs{
			Services: &source.Snapshot{Services: []source.Service{{Definition: ofUser("web", "1000")}}},
			Ranges:   catalog.VirtualRanges{}.WithDefaults("mesh"),
			Stages:   capture.Stages{InProxy: inProxy},
		}

		rules := check.Must(capture.Preview(t.Context(), in, nil)).Rules
		if strings.Contains(rules, "notrack accept") != inProxy || strings.Contains(rules, "ttl set") {
			t.Errorf("want no SYN held, and the agent's SYNs admitted: %t\n%s", inProxy, rules)
		}
	}
}
