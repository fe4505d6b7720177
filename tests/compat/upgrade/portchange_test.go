//go:build integration

package upgrade_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestDowngradeDuringPortChange downgrades the server while an instance has another name for its service's default port.
func TestDowngradeDuringPortChange(t *testing.T) {
	t.Parallel()

	m := meshtest.Start(t, meshtest.Config{})
	m.Apply("service \"api\" {\n port \"old\" { protocol = \"http\" }\n}")
	m.Meshctl("intention", "allow", "web", "api")

	host := m.Join("vm-a", meshtest.HostConfig{})
	define := func(port uint16) {
		host.DefineService("api", fmt.Sprintf("port \"new\" {\n port = %d\n protocol = \"http\"\n}", port))
	}

	listening := host.Serve(meshtest.Respond("hello"))
	define(listening)
	url := host.DefineCaller("web", "api")
	client := host.Client(&http.Transport{DisableKeepAlives: true})
	meshtest.AwaitResponse(t, client, url, hello)

	m.Servers[0].Upgrade(programs.Latest())

	// The older server must learn of changes in health, which also proves that the agent has reconnected.
	define(ports.Free(t))
	m.AwaitOutput("critical", "instances", "api")

	define(listening)
	m.AwaitOutput("passing", "instances", "api")
	meshtest.AwaitResponse(t, client, url, hello)
}
