//go:build integration

package upgrade_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const taggedDatabase = `service_policy "db" {
  subset_rule "primary" { tags = ["primary"] }
  subsets        = { all = {} }
  default_subset = "primary"
  %s
}`

const failoverRule = `failover_rules = [{ from = { subset = "primary" }, to = [{ subset = "all" }] }]`

// TestSubsetsFollowTags moves a tag between two TCP instances.
func TestSubsetsFollowTags(t *testing.T) {
	t.Parallel()

	m := meshtest.Start(t, meshtest.Config{})
	host := m.Join("vm-a", meshtest.HostConfig{})
	tagOne := taggedInstance(host, "one")
	tagTwo := taggedInstance(m.Join("vm-b", meshtest.HostConfig{}), "two")
	tagOne("primary")
	tagTwo("replica")
	m.Apply(fmt.Sprintf(taggedDatabase, ""))
	m.Meshctl("intention", "allow", "web", "db")

	// The client keeps its session open, like a connection pool.
	url, pool := host.DefineCaller("web", "db"), host.Client(&http.Transport{})
	meshtest.AwaitResponse(t, pool, url, "200 [] one")

	tagOne("replica")
	tagTwo("primary")
	meshtest.AwaitResponse(t, pool, url, "200 [] two")

	tagTwo("replica")
	check.Within(t, check.Timeout, "the demoted instance's session is closed", func() string {
		if got := meshtest.Get(pool, url); strings.HasPrefix(got, "200") {
			return got
		}

		return ""
	})
	requireNoResponses(t, pool, url)

	applyDatabasePolicy(m, failoverRule)
	meshtest.AwaitResponse(t, host.Client(&http.Transport{DisableKeepAlives: true}), url, "200 [] one")
}

// applyDatabasePolicy applies taggedDatabase with one more setting, and waits until the proxies have it.
func applyDatabasePolicy(m *meshtest.Mesh, setting string) {
	file := m.Servers[0].Machine.Write(fmt.Sprintf(taggedDatabase, setting), 0o644, "policy.hcl")
	m.MeshctlWait("apply", "-f", file)
}

// taggedInstance starts an application, and returns a function that registers it as db with a tag.
func taggedInstance(host *meshtest.Host, response string) func(tag string) {
	port := host.Serve(meshtest.Respond(response))

	return func(tag string) {
		host.DefineService("db", fmt.Sprintf("port = %d\nprotocol = \"tcp\"\ntags = [%q]", port, tag))
	}
}

func requireNoResponses(t *testing.T, client *http.Client, url string) {
	t.Helper()

	for range 3 {
		if got := meshtest.Get(client, url); strings.HasPrefix(got, "200") {
			t.Fatalf("a call reached an instance: %s", got)
		}
	}
}
