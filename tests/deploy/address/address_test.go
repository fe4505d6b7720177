//go:build integration && linux

// Package address_test checks which addresses adopted applications see, with the real programs and kernel rules.
package address_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

const nginxConfig = `
daemon off;
master_process off;
pid %s;
events {}
http {
  access_log off;
  server {
    listen 8000;
    location /       { return 200 $remote_addr; }
    location /status { stub_status; allow 127.0.0.1; deny all; }
  }
}`

const manifest = `
gateway "edge" {
  listeners = [{ name = "http", port = 8080, protocol = "http" }, { name = "tcp", port = 8081, protocol = "tcp" }]
  site "site" {
    listeners = ["http"]
    hosts     = ["site.example.com"]
    service   = "site"
  }
  site "db" {
    listeners = ["tcp"]
    service   = "db"
  }
}
intention "*" "site" { action = "allow" }
intention "*" "db" { action = "allow" }
intention "*" "api" { action = "allow" }
`

const forgedIP = "192.0.2.66"

func TestAdoptedServicesSeeTheirCallers(t *testing.T) {
	m := meshtest.Start(t, meshtest.Config{Namespaces: true})
	caller := m.Join("a", meshtest.HostConfig{})
	host := m.Join("b", meshtest.HostConfig{})
	callerIP, hostIP := caller.Machine.Address, host.Machine.Address

	startApplications(host)
	host.DefineService("edge", "gateway {}")
	siteURL := caller.DefineCaller("browser", "site")
	apiURL := caller.DefineCaller("rpc", "api")
	dbAddress := strings.TrimPrefix(caller.DefineCaller("jobs", "db"), "http://")
	gatewayURL := "http://" + hostIP + ":8080"

	file := m.Servers[0].Machine.Write(manifest, 0o600, "gateway.hcl")
	m.AwaitOutput("from localhost by default", "apply", "--dry-run", "-f", file, "-o", "json")

	m.Apply(manifest)
	host.Meshctl("capture", "on", "--confirm", "0s")

	onlyHTTP2 := new(http.Protocols)
	onlyHTTP2.SetUnencryptedHTTP2(true)
	http1, http2 := caller.Client(&http.Transport{}), caller.Client(&http.Transport{Protocols: onlyHTTP2})

	var claimed string // the address that the mesh callers claim for their client

	expect := func(when, meshCaller, gatewayClient, statusPage string) {
		t.Helper()

		want := fmt.Sprintln(meshCaller, meshCaller, meshCaller, gatewayClient, gatewayClient, statusPage)
		check.Retry(t, when, func() error {
			got := fmt.Sprintln(
				callOnce(caller, dbAddress), get(http1, siteURL, claimed), get(http2, apiURL, claimed),
				callOnce(caller, hostIP+":8081"), get(http1, gatewayURL, forgedIP), strings.Fields(get(http1, gatewayURL+"/status", forgedIP))[0],
			)
			if got != want {
				return fmt.Errorf("got %q, want %q", got, want)
			}

			return nil
		})
	}

	expect("without a stage", "127.0.0.1", hostIP, "403")
	if status := host.Meshctl("check", "--local"); !strings.Contains(status, "reach site from localhost") {
		t.Errorf("no warning about the service that listens on the network:\n%s", status)
	}

	// A caller can mark its request as public, but can't choose the address.
	claimed = forgedIP
	if got := get(http1, siteURL, claimed); got != hostIP {
		t.Errorf("a marked request comes from %s, want %s", got, hostIP)
	}

	unstaged := openSession(t, caller, dbAddress)

	adopt(m, `[]`)
	check.Eventually(t, "the host reports the stages", func() bool {
		return strings.Count(meshtest.Get(host.AgentClient(), "http://agent/v1/discovery"), `"seen"`) == 3
	})
	expect("behind an undesignated gateway", callerIP, hostIP, "403")

	adopt(m, `["edge"]`)
	expect("behind a designated gateway", callerIP, callerIP, "403")

	if got := get(host.Client(&http.Transport{}), "http://127.0.0.1:8080", forgedIP); got != hostIP {
		t.Errorf("the gateway's loopback client appears as %s, want %s", got, hostIP)
	}

	staged := openSession(t, caller, dbAddress)

	m.Meshctl("delete", "adoption", "db")
	check.Eventually(t, "the default returns", func() bool { return callOnce(caller, dbAddress) == "127.0.0.1" })

	if before, during := ask(unstaged), ask(staged); before != "127.0.0.1" || during != callerIP {
		t.Errorf("the sessions from before and during the stage now get %q and %q", before, during)
	}

	adopt(m, `["edge"]`)
	host.Meshctl("capture", "off")
	expect("with capture off", hostIP, hostIP, "403")

	if status := host.Meshctl("check", "--local"); !strings.Contains(status, "port 8000 of site cannot see its callers' addresses") {
		t.Errorf("no warning with capture off:\n%s", status)
	}

	wantReset(t, staged)

	if got := ask(unstaged); got != "127.0.0.1" {
		t.Errorf("a session that doesn't need the rules now gets %q", got)
	}

	host.Meshctl("capture", "on", "--confirm", "0s")
	expect("with capture on again", callerIP, callerIP, "403")

	// A restart makes the proxy check the kernel's rules before it serves a call.
	host.Agent.Stop()
	host.Proxy.Restart()
	expect("without the agent", callerIP, callerIP, "403")

	staged = openSession(t, caller, dbAddress)

	host.Meshctl("capture", "off", "--config", host.Machine.Path("agent.hcl"))
	wantReset(t, staged)
	expect("with capture turned off without the agent", hostIP, hostIP, "403")

	host.Proxy.Restart()
	expect("after a restart from the outdated plan", hostIP, hostIP, "403")

	host.Agent.Start()
	host.Meshctl("capture", "on", "--confirm", "0s")
	expect("with the agent and capture back", callerIP, callerIP, "403")
}

func wantReset(t *testing.T, session net.Conn) {
	t.Helper()

	_ = session.SetDeadline(time.Now().Add(check.Timeout))
	if _, err := session.Read(make([]byte, 1)); err == nil || errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a session that needs the rules must be reset, but got %v", err)
	}
}

func adopt(m *meshtest.Mesh, gateways string) {
	var all strings.Builder
	for _, service := range []string{"site", "api", "db"} {
		fmt.Fprintf(&all, "adoption %q {\nstage = \"seen\"\ngateways = %s\n}\n", service, gateways)
	}

	m.Apply(all.String())
}

// startApplications starts three services that respond with their client's IP address.
func startApplications(host *meshtest.Host) {
	machine := host.Machine

	config := machine.Write(fmt.Sprintf(nginxConfig, machine.Path("nginx.pid")), 0o600, "nginx.conf")
	machine.Start("nginx", "/usr/sbin/nginx", "-e", "stderr", "-c", config)
	host.DefineService("site", "port = 8000\nadoptable = true")

	port := host.Serve(func(w http.ResponseWriter, r *http.Request) {
		ip, _, _ := net.SplitHostPort(r.RemoteAddr)
		_, _ = io.WriteString(w, ip)
	})
	host.DefineService("api", fmt.Sprintf("port = %d\nprotocol = \"http2\"\nadoptable = true", port))

	go serveLines(machine.Listen("127.0.0.1:5000"))
	host.DefineService("db", "port = 5000\nprotocol = \"tcp\"\nadoptable = true")
}

func serveLines(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}

		go func() {
			ip, _, _ := net.SplitHostPort(conn.RemoteAddr().String())
			for lines := bufio.NewScanner(conn); lines.Scan(); {
				_, _ = fmt.Fprintln(conn, ip)
			}

			_ = conn.Close()
		}()
	}
}

// get sends a request with forged addresses, and returns the body, or else the status or the error.
func get(client *http.Client, url, claimed string) string {
	request := check.Must(http.NewRequest(http.MethodGet, url, nil))
	request.Host = "site.example.com"
	request.Header.Set("X-Forwarded-For", forgedIP)
	if claimed != "" {
		request.Header.Set("Mesh-Client", claimed)
	}

	response, err := client.Do(request)
	if err != nil {
		return err.Error()
	}
	defer func() { _ = response.Body.Close() }()

	body, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode != http.StatusOK {
		return response.Status
	}

	return string(body)
}

func openSession(t *testing.T, from *meshtest.Host, address string) net.Conn {
	t.Helper()

	conn, err := from.Machine.Dial(address)
	check.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	ask(conn)

	return conn
}

func callOnce(from *meshtest.Host, address string) string {
	conn, err := from.Machine.Dial(address)
	if err != nil {
		return err.Error()
	}
	defer func() { _ = conn.Close() }()

	return ask(conn)
}

// ask returns the response of serveLines, or the error.
func ask(conn net.Conn) string {
	_ = conn.SetDeadline(time.Now().Add(check.Timeout))
	_, _ = fmt.Fprintln(conn) // if this fails, so does the read

	line, err := bufio.NewReader(conn).ReadString('\n')
	if err != nil {
		return err.Error()
	}

	return strings.TrimSpace(line)
}
