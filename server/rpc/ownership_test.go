package rpc_test

import (
	"cmp"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/ownership"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// apiFrom returns a registration of default/api. origin is a kind of definition, or a job's "NOMAD-NAMESPACE[>MESH-NAMESPACE]".
func apiFrom(t *testing.T, node, origin string) *meshpb.Registration {
	t.Helper()

	d := api("1")
	if origin == "client" {
		d.Port, d.Protocol = 0, ""
	}

	instance := d.Instance(node, "10.0.0.1:7443")
	nomadID := map[string]string{"consul.id": "_nomad-task-" + node + "-api"}

	switch origin {
	case "file", "client":
	case "old-plain":
		instance.Meta = nomadID
	case "old-connect":
		instance.Meta, instance.Binding = nomadID, "net7"
	case "imported":
		instance.Meta, instance.External = map[string]string{"external-source": "nomad"}, "10.0.0.9"
	default:
		job, mapped, _ := strings.Cut(origin, ">")
		instance.Tenancy = catalog.Tenancy{NomadNamespace: job, Namespace: cmp.Or(mapped, job)}
	}

	registration := definition(t, node, d, catalog.HealthPassing)
	registration.Instance = encode(t, instance)

	return registration
}

func TestServiceOwnership(t *testing.T) {
	t.Parallel()

	// Each step is NODE=ORIGIN. The result lists the nodes with an instance, in parentheses if it is excluded.
	for name, row := range map[string]struct{ steps, want string }{
		"file first":              {"a=file b=ta", "a (b)"},
		"file last":               {"b=ta c=ta a=file", "a (b) (c)"},
		"displaced job repeats":   {"b=ta a=file a=stop b=ta", "(b)"},
		"own namespace last":      {"b=ta a=default", "a (b)"},
		"one team":                {"a=ta b=ta", "a b"},
		"two teams":               {"a=ta b=tb c=ta", "a (b) c"},
		"owner redeploys":         {"a=ta a=stop b=tb c=ta", "(b) c"},
		"owner's host is off":     {"a=file a=shutdown b=ta", "(b)"},
		"client's host is off":    {"a=client a=shutdown b=ta", "(b)"},
		"file replaced by a job":  {"a=file a=stop b=ta", "b"},
		"mapped together":         {"a=ta>x b=tb>x", "a b"},
		"mapped to the file's":    {"a=file b=ta b=ta>default", "a b"},
		"mapping removed":         {"b=ta>default a=file b=ta", "a (b)"},
		"mapped host by host":     {"a=ta b=ta a=ta>default b=ta", "a b"},
		"both mapped later":       {"a=ta b=tb a=ta>x b=tb>x", "a b"},
		"agents are upgraded":     {"a=old-plain b=old-plain a=ta b=old-plain", "a b"},
		"clients leave Consul":    {"a=imported b=ta a=imported", "a b"},
		"older agent's sidecar":   {"a=old-connect b=ta", "a (b)"},
		"unidentified job":        {"a=?", "a"},
		"unidentified with owner": {"a=? b=ta c=?", "(a) b (c)"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
				runOwnershipSteps(t, c, row.steps)

				got := describeMembers(t, c.state.Snapshot())
				if got != row.want {
					t.Errorf("after %s: got %s, want %s", row.steps, got, row.want)
				}
			})
		})
	}
}

// The token belongs to the allocation on node b, in the Nomad namespace ta.
func TestOwnershipLimitsWorkloadTokens(t *testing.T) {
	t.Parallel()

	for steps, want := range map[string]bool{
		"":                     true,
		"b=ta b=stop":          true,
		"a=file b=ta>default":  true,
		"a=tb>x b=ta>x":        true,
		"b=old-plain":          true,
		"a=file b=old-connect": true,
		"a=old-connect":        false,
		"a=file b=old-plain":   false,
		"a=file a=shutdown":    false,
		"b=ta a=file":          false,
		"a=tb a=stop b=ta":     false,
	} {
		t.Run(steps, func(t *testing.T) {
			t.Parallel()

			bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
				runOwnershipSteps(t, c, steps)

				got := ownership.MayWrite(c.state.Snapshot(), api("").Ref(), "ta", "b")
				if got != want {
					t.Errorf("MayWrite = %t, want %t", got, want)
				}
			})
		})
	}
}

func runOwnershipSteps(t *testing.T, c *cluster, steps string) {
	t.Helper()

	leaves := map[string]*ca.Leaf{}

	for step := range strings.FieldsSeq(steps) {
		node, origin, _ := strings.Cut(step, "=")
		if leaves[node] == nil {
			leaves[node] = c.admitted(node, withSecret(c.token(node, false, "*")))
			c.mustVisit(leaves[node], "")
		}

		runOwnershipStep(t, c, leaves[node], origin)
	}
}

func runOwnershipStep(t *testing.T, c *cluster, leaf *ca.Leaf, origin string) {
	t.Helper()

	if origin == "shutdown" {
		c.shutDown(leaf)
		return
	}

	request := &meshpb.RegisterRequest{}
	if origin != "stop" {
		request.Registrations = append(request.Registrations, apiFrom(t, leaf.ID().Name, origin))
	}

	response, err := c.rpc.Register(as(t.Context(), leaf), request)
	check.NoError(t, err)

	if len(response.GetRefusals()) > 0 {
		t.Fatalf("%s is rejected: %v", origin, response.GetRefusals())
	}
}

func describeMembers(t *testing.T, s *state.Snapshot) string {
	t.Helper()

	var nodes []string

	for key, rec := range state.RegisteredInstances(s, api("").Ref()) {
		if !rec.Value.Tenancy.Excluded {
			nodes = append(nodes, key.Node)
			continue
		}

		nodes = append(nodes, "("+key.Node+")")

		if len(rec.Value.Ports) > 0 || s.Runs(key.Node, key.Service) {
			t.Errorf("%s is excluded, but has ports or can get a certificate", key)
		}
	}

	return strings.Join(nodes, " ")
}

func TestOnlyExcludedInstancesAreExplained(t *testing.T) {
	t.Parallel()

	for steps, want := range map[string]string{
		"b=ta a=default":            "",
		"b=ta b=stop":               "",
		"b=ta a=default a=stop":     "Nomad namespace ta, but the name belongs to namespace default",
		"a=ta b=tb>x c=tc>x a=stop": "over, run meshctl delete service api",
		"a=ta b=tb c=tc a=stop":     "stop the jobs that shouldn't get it",
		"a=ta b=? a=stop":           "can reach Nomad",
	} {
		t.Run(steps, func(t *testing.T) {
			t.Parallel()

			bubble(t, func(t *testing.T, c *cluster) { //nolint:thelper // the body of the test
				runOwnershipSteps(t, c, steps)

				alert, found := explain.OnlyExcluded(c.state.Snapshot(), api("").Ref())
				if found != (want != "") || !strings.Contains(alert.Cause+alert.Remedy, want) {
					t.Errorf("got %+v, want %q", alert, want)
				}
			})
		})
	}
}
