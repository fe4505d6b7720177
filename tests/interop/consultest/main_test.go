//go:build integration

package consultest_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

func realConsulWithACLs(t *testing.T) *ct.Consul {
	t.Helper()
	return ct.RealConsul(t, consulcmd.Packaged, "-hcl", ct.DenyByDefault)
}

// has demands that a value, printed, contains a text.
func has(t *testing.T, got any, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(got), want) {
		t.Errorf("got %v, want %q in it", got, want)
	}
}

// healthOf returns a function that lists the instances of a service as "ID=STATUS".
func healthOf(c *api.Client, service string, q *api.QueryOptions) func() string {
	return func() string {
		entries, _, err := c.Health().Service(service, "", false, q)
		if err != nil {
			return err.Error()
		}
		return show(entries)
	}
}

func show(entries []*api.ServiceEntry) string {
	var all []string
	for _, e := range entries {
		all = append(all, e.Service.ID+"="+e.Checks.AggregatedStatus())
	}
	return strings.Join(all, " ")
}
