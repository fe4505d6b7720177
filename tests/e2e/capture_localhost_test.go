//go:build integration

package e2e_test

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	captureShop, captureExcluded = 61004, 61005

	// localShop runs on near, next to the callers web and cron.
	localShop = `
service "shop" {
  adoptable = true
  ports = [
    { name = "http", port = 8080, protocol = "http", default = true },
    { name = "echo", port = 8070, protocol = "tcp" },
    { name = "private", port = 8060, protocol = "tcp" },
  ]
  workload { user = "61004" }
}`
)

// localhostRig has an adoptable service and its callers on one host.
type localhostRig struct{ stagesRig }

// serveEndsAndCaller responds with both ends of the connection, and with the calling service if the request came through the mesh.
func serveEndsAndCaller(h *host, address string) {
	server := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		local, _ := r.Context().Value(http.LocalAddrContextKey).(net.Addr)
		from, _, _ := net.SplitHostPort(r.RemoteAddr)
		caller := r.Header.Get("X-Forwarded-Client-Cert")

		_, _ = fmt.Fprintf(w, "%s to %s as <%s>", from, local, caller[strings.LastIndexByte(caller, '/')+1:])
	})}

	go server.Serve(h.Listen(address)) //nolint:errcheck // it ends with Close
	h.T.Cleanup(func() { _ = server.Close() })
}

func (r localhostRig) set(stage string) {
	r.t.Helper()

	manifest := "kind: adoption\nname: shop\nstage: " + stage + "\naddresses:\n"
	for _, port := range []int{8080, 8070} {
		manifest += fmt.Sprintf("- {address: \"%s:%d\", node: near}\n", r.near.Address, port)
	}

	r.meshctl(0, "apply", "--wait", "-f", r.near.Write(manifest, 0o644, "adoption.yaml"))
}

// post returns a client of shop's HTTP port at an IP address.
func (r localhostRig) post(user int, ip string, keepAlive bool) func() string {
	return r.clientOf(user, net.JoinHostPort(ip, "8080"), keepAlive)
}

func (r localhostRig) awaitCut(c net.Conn, what string) {
	r.t.Helper()

	check.Within(r.t, check.Timeout, what+" is cut", func() string {
		if echoOnce(c) == nil {
			return "it still works"
		}

		return ""
	})
}

func TestAdoptionAtLocalhost(t *testing.T) {
	t.Parallel()

	const direct, meshed = "200 127.0.0.1 to 127.0.0.1:8080 as <>", "200 127.0.0.1 to 127.0.0.1:8080 as <web>"

	r := localhostRig{stagesRig{newCaptureRig(t)}}
	serveEndsAndCaller(r.near.host, ":8080")

	var echo net.Listener
	r.near.Inside(func() { echo = check.Must(net.Listen("tcp4", ":8070")) })
	serveEcho(echo)
	serveEcho(r.near.Listen("127.0.0.1:8060"))
	r.near.define("shop.hcl", localShop)
	r.start()

	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "exit 0")
	r.meshctl(0, "intention", "allow", "web", "shop", "--wait")
	r.set("enforced")

	web, cron := r.post(captureWeb, "127.0.0.1", false), r.post(captureCron, "127.0.0.1", false)
	captureHas(t, web(), direct)
	captureHas(t, cron(), direct)

	allowedDirect, deniedDirect := r.connect("127.0.0.1:8070"), check.Must(r.dial(captureCron, "127.0.0.1:8070"))
	stop, stopPooled := r.keepCalling(web), r.keepCalling(r.post(captureWeb, "127.0.0.1", true))

	r.set("closed")
	captureHas(t, web(), meshed)
	captureHas(t, r.post(captureWeb, "127.0.1.1", false)(), "200 127.0.0.1 to 127.0.1.1:8080 as <web>")
	captureHas(t, r.post(captureWeb, "::1", false)(), "200 ::1 to [::1]:8080 as <web>")
	captureHas(t, r.post(captureWeb, r.near.Address, false)(), "200 "+r.near.Address+" to ", "as <web>")

	for _, exempt := range []int{0, captureShop, captureExcluded} {
		captureHas(t, r.post(exempt, "127.0.0.1", false)(), direct)
	}

	captureHas(t, cron(), "403")
	r.refused(captureStranger, "127.0.0.1:8080")
	r.refused(captureWeb, "127.0.0.1:8060")
	check.NoError(t, echoOnce(allowedDirect))

	if echoOnce(deniedDirect) == nil {
		t.Error("a direct connection without an intention survived closing")
	}

	// Going back moves pooled connections out of the mesh, and leaves sessions alone.
	session, pooled := r.connect("127.0.0.1:8070"), r.post(captureWeb, "127.0.0.1", true)
	captureHas(t, pooled(), meshed)

	r.set("enforced")
	captureHas(t, cron(), direct)
	captureSays(t, direct, pooled)
	check.NoError(t, echoOnce(session))

	r.set("closed")

	// Local calls need neither the servers nor the agent.
	r.daemon.Kill()
	r.near.agent.Kill()
	captureHas(t, web(), meshed)

	// The proxy now accepts first, so a client of "localhost" stays with ::1, where the application doesn't listen.
	check.NoError(t, echoOnce(r.connect("[::1]:8070")))

	r.near.startAgent()
	captureSays(t, "is running configuration", func() string { return r.ctl("check", "--local", "--verbose") })
	captureHas(t, web(), meshed)
	r.startServer()

	stop()
	stopPooled()

	// As without the mesh, connect() fails while the application isn't listening.
	check.NoError(t, echo.Close())
	captureSays(t, "connection refused", func() string {
		_, err := r.dial(captureWeb, "127.0.0.1:8070")
		return fmt.Sprint(err)
	})
	r.refused(captureWeb, "[::1]:8070")
	check.NoError(t, echoOnce(session))
	check.NoError(t, echoOnce(allowedDirect))

	r.meshctl(0, "intention", "deny", "web", "shop", "--replace", "--wait")
	r.awaitCut(session, "a session in the mesh")
	r.awaitCut(allowedDirect, "a direct connection from before closing")
	captureHas(t, web(), "403")
}

// TestAdministratorReachesClosedPort follows the guide's section on administrators, on the database's host and on another one.
func TestAdministratorReachesClosedPort(t *testing.T) {
	t.Parallel()

	const administrator = "service \"dba\" {\n  workload { user = \"61006\" }\n}\n"

	r := localhostRig{stagesRig{newCaptureRig(t)}}
	r.far.define("db.hcl", "service \"db\" {\n port = 5432\n protocol = \"tcp\"\n adoptable = true\n}\n")
	r.start()

	data, postgres := r.public+"/postgres", postgresBin(t)
	t.Cleanup(func() { _ = os.RemoveAll(data) }) // the search for secrets would take long there

	const initialize = `install -d -o postgres "$1"
setpriv --reuid postgres "$2/initdb" --no-sync --auth=trust --locale=C -D "$1"
echo 'host all all all trust' >>"$1/pg_hba.conf"`

	if out := r.far.Run("sh", "-ec", initialize, "sh", data, postgres); out.Code != 0 {
		t.Fatal(out)
	}

	r.far.serve(5432, "setpriv", asUser("postgres", postgres+"/postgres", "-D", data, "-h", "*", "-c", "unix_socket_directories=")[1:]...)

	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "exit 0")
	captureHas(t, r.far.Run("meshctl", "capture", "on", "--confirm", "0s", "--agent-socket", r.far.Path("agent.sock")).Stdout, "capture is on")

	adoption := fmt.Sprintf("kind: adoption\nname: db\nstage: closed\naddresses: [{address: %q, node: far}]\n", r.at(5432))
	r.meshctl(0, "apply", "--wait", "-f", r.near.Write(adoption, 0o644, "adoption.yaml"))

	psql := func(on *member, user, address string) func() string {
		return func() string {
			command := asUser(user, "env", "PGCONNECT_TIMEOUT=10", "psql", "-XAt", "-h", address, "-U", "postgres",
				"-c", "select 'from ' || host(inet_client_addr())")
			out := on.Run(command[0], command[1:]...)

			return out.Stdout + out.Stderr
		}
	}

	local, remote := psql(r.far, "61006", "127.0.0.1"), psql(r.near, "61006", r.far.Address)
	captureSays(t, "Connection refused", local)
	captureHas(t, remote(), "Connection refused")
	captureHas(t, psql(r.far, "0", "127.0.0.1")(), "from 127.0.0.1")

	r.meshctl(0, "intention", "allow", "dba", "db")

	for node, on := range map[string]*member{"near": r.near, "far": r.far} {
		r.meshctl(0, "nodes", "allow", node, "dba")
		on.define("dba.hcl", administrator)
	}

	captureSays(t, "from 127.0.0.1", local)
	captureSays(t, "from "+r.near.Address, remote)

	r.meshctl(0, "intention", "delete", "dba", "db", "--wait")
	captureSays(t, "port 5432 failed", local)
	captureSays(t, "port 5432 failed", remote)
}
