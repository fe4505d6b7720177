//go:build integration

package consul_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestListingsInMixedMesh runs a current agent and a released one, while the server is upgraded from the release and
// downgraded again.
func TestListingsInMixedMesh(t *testing.T) {
	release := programs.Latest()

	m := ct.StartMesh(t, meshtest.Config{ServerReleases: []programs.Release{release}})
	token := m.Token(t, "admin").Secret
	older := m.JoinWith(t, "old", "", meshtest.HostConfig{Agent: release, Proxy: release})
	newer := m.Join(t, "new", "", "", "*")

	tag, port := strings.Repeat("x", 1000), ct.App(t, "hello")
	bodies := []string{fmt.Sprintf(`{"Name": "api", "Port": %d, "Tags": ["v1", %q]}`, port, tag)}
	for _, r := range ct.Registrations(t) {
		bodies = append(bodies, r.Body)
	}
	for _, body := range bodies {
		if got, _ := ct.Call(t, newer.API, token, "PUT /v1/agent/service/register "+body); got != "200 " {
			t.Fatalf("%.100s: %s", body, got)
		}
	}
	upstream := ct.Port()
	older.Define(t, "service \"web\" {\nport = %d\nupstream \"api\" { local_port = %d }\n}\n", ct.App(t, "web"), upstream)
	_, err := m.Ctl("intention", "allow", "web", "api")
	ct.Check(t, err)

	for i, server := range []struct {
		name    string
		release programs.Release
	}{{"old", release}, {"upgraded", meshtest.Checkout()}, {"downgraded", release}} {
		if i > 0 {
			m.Server.Kill()
			m.Server.Install(server.release)
			m.StartServer()
		}
		for _, row := range []struct {
			host          *ct.Host
			service, want string
		}{{newer, "api", tag}, {newer, "web", `"Node":"old"`}, {older, "api", tag}} {
			check.Within(t, check.Timeout, server.name+" server: "+row.service+" is listed", func() string {
				if got, _ := ct.Call(t, row.host.API, token, "GET /v1/health/service/"+row.service+"?passing"); !strings.Contains(got, row.want) {
					return got
				}
				return ""
			})
		}
		ct.Eventually(t, "hello", func() string { return ct.Get("127.0.0.1:" + fmt.Sprint(upstream)) })

		// An agent that kept registering would keep the store's revision moving.
		check.Within(t, check.Timeout, server.name+" server: all instances are stored, and the store is idle", func() string {
			before, err := m.Admin.List(t.Context(), client.KindInstance, client.Selection{})
			ct.Check(t, err)
			<-time.After(3 * time.Second)
			after, err := m.Admin.List(t.Context(), client.KindInstance, client.Selection{})
			ct.Check(t, err)
			if before.Position != after.Position || len(after.Items) != len(bodies)+1 {
				return fmt.Sprintf("%d of %d instances, position %v to %v", len(after.Items), len(bodies)+1, before.Position, after.Position)
			}
			return ""
		})
		for _, log := range []string{m.Server.Output(), older.Agent.Output(), newer.Agent.Output()} {
			for line := range strings.Lines(log) {
				if strings.Contains(line, "level=ERROR") && !strings.Contains(line, " is listed, but ") { // some registrations ask for too much
					t.Errorf("%s server: %.500s", server.name, line)
				}
			}
		}
	}
}
