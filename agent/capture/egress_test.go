package capture_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

func TestEgressPorts(t *testing.T) {
	t.Parallel()
	one, two := ofUser("a", "1000"), ofUser("a", "1000")
	one.EgressPorts, two.EgressPorts = []uint16{443, 22, 53, 7443, 9100}, []uint16{443, 80}
	plan := preview(t, nil, one, two, ofUser("b", "1001"))
	if !slices.Equal(plan.Callers[0].EgressPorts, []uint16{80, 443}) || plan.Callers[1].EgressPorts != nil || strings.Count(fmt.Sprint(plan.Problems), "is excluded") != 4 {
		t.Errorf("want the ports of both instances, without the excluded ones: %+v", plan.Status)
	}
	if p := preview(t, nil, catalog.Definition{Name: "a", EgressPorts: []uint16{443}}).Problems[0]; p.Harmless {
		t.Errorf("egress_ports has no effect, and that is no error: %+v", p)
	}
}
