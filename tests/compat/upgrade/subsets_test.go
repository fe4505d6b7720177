//go:build integration

package upgrade_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const taggedDatabase = `service_policy "db" {
  subset_rule "primary" { tags = ["primary"] }
  subsets        = { all = {} }
  default_subset = "primary"
  %s
}`

// TestSubsetsFollowTags moves a tag between two TCP instances, with callers on the checkout and on 0.5.0.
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

	// An older agent can join after the feature level has risen.
	release := programs.MustRelease("v0.5.0")
	older := m.Join("vm-c", meshtest.HostConfig{Agent: release, Proxy: release})
	olderURL, olderClient := older.DefineCaller("web", "db"), older.Client(&http.Transport{DisableKeepAlives: true})

	applyPolicy := func(failover string) {
		file := m.Servers[0].Machine.Write(fmt.Sprintf(taggedDatabase, failover), 0o644, "policy.hcl")
		m.MeshctlWait("apply", "-f", file)
	}

	// This control shows that nothing else keeps the older host from reaching db.
	m.Apply(`route "db" { rules = [{ to = [{ subset = "all" }] }] }`)
	meshtest.AwaitResponse(t, olderClient, olderURL, "200 [] one")
	m.Meshctl("delete", "route", "db")
	applyPolicy(`zones = "off"`) // a later change to wait for
	requireNoResponses(t, olderClient, olderURL)
	m.AwaitOutput("subset rules match nothing", "explain", "web", "db")

	// The primary is healthy, so the older host must not fail over.
	applyPolicy(`failover = [{ subset = "all" }]`)
	requireNoResponses(t, olderClient, olderURL)
	applyPolicy("")

	tagTwo("replica")
	check.Within(t, check.Timeout, "the demoted instance's session is closed", func() string {
		if got := meshtest.Get(pool, url); strings.HasPrefix(got, "200") {
			return got
		}

		return ""
	})
	requireNoResponses(t, pool, url)

	applyPolicy(`failover_rules = [{ from = { subset = "primary" }, to = [{ subset = "all" }] }]`)
	meshtest.AwaitResponse(t, host.Client(&http.Transport{DisableKeepAlives: true}), url, "200 [] one")
	requireNoResponses(t, olderClient, olderURL)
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
