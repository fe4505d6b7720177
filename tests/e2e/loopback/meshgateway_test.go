package loopback_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

func TestDrainedMeshGatewayFailsChecksAndKeepsSessions(t *testing.T) {
	t.Parallel()

	east := meshtest.Start(t, meshtest.Config{})
	west := east.StartPeer("west")
	setting, ready := readinessEndpoint(t)
	eastHost := east.Join("vm-east", meshtest.HostConfig{AgentHCL: setting})
	westHost := west.Join("vm-west", meshtest.HostConfig{})

	port := ports.Free(t)
	address := net.JoinHostPort(fmt.Sprint(eastHost.Machine.Address), fmt.Sprint(port))
	eastHost.DefineService("mesh-gateway", fmt.Sprintf("id = \"one\"\nmesh_gateway {\nport = %d\nwan_address = %q\n}", port, address))
	westHost.DefineService("mesh-gateway", fmt.Sprintf("mesh_gateway { port = %d }", ports.Free(t)))
	westHost.DefineService("api", fmt.Sprintf("port = %d\nprotocol = \"tcp\"", westHost.Serve(meshtest.Respond("west"))))
	west.Apply("export \"api\" { to = [\"home\"] }\nintention \"home:web\" \"api\" { action = \"allow\" }")
	toWest := eastHost.DefineCaller("web", "west:api")

	client := eastHost.Client(&http.Transport{DisableKeepAlives: true})
	portOpen := func() bool {
		conn, err := net.Dial("tcp", address)
		if err == nil {
			_ = conn.Close()
		}

		return err == nil
	}

	for _, target := range []string{"vm-east", "instance/mesh-gateway/vm-east/one"} {
		meshtest.AwaitResponse(t, client, ready, "200 [] ")
		meshtest.AwaitResponse(t, client, toWest, "200 [] west")

		session := check.Must(net.Dial("tcp", strings.Trim(strings.TrimPrefix(toWest, "http:"), "/")))
		t.Cleanup(func() { _ = session.Close() })
		check.NoError(t, requestOn(session))

		east.Meshctl("drain", target, "--wait")
		meshtest.AwaitResponse(t, client, ready, "503 [] the gateway is drained\n")
		check.Eventually(t, "the gateway's port is closed", func() bool { return !portOpen() })
		check.NoError(t, requestOn(session))

		east.AwaitOutput("every instance of mesh-gateway is drained", "peers")

		listed := east.Servers[0].Meshctl("drain", target).Stderr
		if !strings.Contains(listed, "from web to mesh-gateway/one") {
			t.Errorf("the drain of %s doesn't list the relayed session:\n%s", target, listed)
		}

		east.Meshctl("drain", target, "--close-sessions", "--timeout", "2s")
		if requestOn(session) == nil {
			t.Errorf("a relayed session outlives --close-sessions for %s", target)
		}

		east.Meshctl("undrain", target)
	}

	meshtest.AwaitResponse(t, client, toWest, "200 [] west")
}

// requestOn sends an HTTP request on a connection, and reads the response.
func requestOn(conn net.Conn) error {
	_ = conn.SetDeadline(time.Now().Add(check.Timeout))
	if _, err := io.WriteString(conn, "GET / HTTP/1.1\r\nHost: api\r\n\r\n"); err != nil {
		return err
	}

	response, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return err
	}

	return response.Body.Close()
}
