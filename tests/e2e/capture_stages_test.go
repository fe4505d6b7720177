//go:build integration

package e2e_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/synhold"
	"github.com/meshd/meshd/tests/testutil/check"
)

const adoptableAPI = `
service "api" {
  adoptable = true
  ports = [
    { name = "http", port = 8080, protocol = "http", default = true },
    { name = "echo", port = 8070, protocol = "tcp" },
    { name = "public", port = 8090, protocol = "http" },
  ]
}`

// stagesRig has callers on near, and an adoptable service on far. Both hosts capture traffic.
type stagesRig struct{ *captureRig }

func (r stagesRig) at(port int) string { return fmt.Sprint(r.far.Address, ":", port) }

// set changes the stage, and waits for the hosts. The adoption also lists port 8099, which root hasn't accepted.
func (r stagesRig) set(stage string) {
	r.t.Helper()

	manifest := "kind: adoption\nname: api\nopen_ports: [public]\nstage: " + stage + "\naddresses:\n"
	for _, port := range []int{8080, 8070, 8099} {
		manifest += fmt.Sprintf("- {address: %q, node: far}\n", r.at(port))
	}

	r.meshctl(0, "apply", "--wait", "-f", r.near.Write(manifest, 0o644, "adoption.yaml"))
}

// client returns a function that sends a POST request as a user. Go doesn't retry those, so a cut connection shows.
func (r stagesRig) client(user, port int, keepAlive bool) func() string {
	return r.clientOf(user, r.at(port), keepAlive)
}

// clientOf is like client, for any address.
func (r stagesRig) clientOf(user int, server string, keepAlive bool) func() string {
	client := &http.Client{Timeout: check.Timeout, Transport: &http.Transport{
		DisableKeepAlives: !keepAlive,
		DialContext:       func(_ context.Context, _, address string) (net.Conn, error) { return r.dial(user, address) },
	}}

	return func() string {
		request := check.Must(http.NewRequestWithContext(r.t.Context(), http.MethodPost, "http://"+server, nil))

		response, err := client.Do(request)
		if err != nil {
			return err.Error()
		}
		defer func() { _ = response.Body.Close() }()

		body, err := io.ReadAll(response.Body)
		if err != nil {
			return err.Error()
		}

		return fmt.Sprint(response.StatusCode, " ", string(body))
	}
}

// keepCalling fails the test if any call fails before stop is called.
func (r stagesRig) keepCalling(call func() string) (stop func()) {
	ctx, cancel := context.WithCancel(r.t.Context())

	var running sync.WaitGroup

	running.Go(func() {
		for ticks := time.Tick(20 * time.Millisecond); ctx.Err() == nil; <-ticks {
			got := call()
			if !strings.HasPrefix(got, "200 ") {
				r.t.Errorf("an allowed call failed: %s", got)
				return
			}
		}
	})

	return func() {
		cancel()
		running.Wait()
	}
}

func echoOnce(c net.Conn) error {
	_ = c.SetDeadline(time.Now().Add(check.Timeout))

	if _, err := c.Write([]byte("x")); err != nil {
		return err
	}

	_, err := c.Read(make([]byte, 1))

	return err
}

func TestAdoptionStages(t *testing.T) {
	t.Parallel()

	const direct, meshed, denied = "200 far sees <>", "200 far sees <web>", "403"

	r := stagesRig{newCaptureRig(t)}
	r.start()
	captureServe(r.far.host, ":8090", "far")
	captureServe(r.far.host, ":8099", "far")
	r.far.define("api.hcl", adoptableAPI)
	captureSays(t, "public:http", func() string { return r.meshctl(0, "services", "-o", "csv").Stdout })

	older := r.connect(r.at(8070))
	web, cron := r.client(captureWeb, 8080, false), r.client(captureCron, 8080, false)

	stop := r.keepCalling(web)
	defer stop()

	captureHas(t, r.ctl("capture", "on", "--confirm", "0s"), "exit 0")
	captureHas(t, r.far.Run("meshctl", "capture", "on", "--confirm", "0s", "--agent-socket", r.far.Path("agent.sock")).Stdout, "capture is on")

	r.set("seen")
	r.meshctl(0, "intention", "allow", "web", "api", "--wait")
	captureSays(t, `"seen"`, func() string { return r.meshctl(0, "get", "instances", "-o", "json").Stdout })
	captureHas(t, web(), direct)

	r.set("routed")
	captureHas(t, web(), meshed)
	captureHas(t, cron(), direct)

	session, pooled := r.connect(r.at(8070)), r.client(captureWeb, 8080, true)
	captureHas(t, pooled(), meshed)

	r.meshctl(0, "intention", "deny", "cron", "api")
	captureSays(t, denied, cron)
	r.meshctl(0, "intention", "delete", "cron", "api")
	captureSays(t, direct, cron)

	r.set("enforced")
	captureHas(t, cron(), denied)
	captureHas(t, r.client(captureCron, 8099, false)(), direct)
	captureHas(t, r.client(captureStranger, 8080, false)(), direct)
	check.NoError(t, echoOnce(older))

	r.set("closed")
	r.refused(captureStranger, r.at(8080))
	captureHas(t, r.client(captureStranger, 8090, false)(), direct)

	if echoOnce(older) == nil {
		t.Error("a direct connection survived closing")
	}

	// Callers stay in the mesh during a rollback only if the port is registered as closed, which --wait doesn't cover.
	captureSays(t, `"closed"`, func() string { return r.meshctl(0, "get", "instances", "-o", "json").Stdout })

	// Deleting the adoption goes back by all stages at once.
	stopPooled := r.keepCalling(pooled)
	defer stopPooled()

	r.meshctl(0, "delete", "adoption", "api")
	captureSays(t, direct, cron)
	captureSays(t, direct, pooled)
	check.NoError(t, echoOnce(session))

	if log := readFile(t, r.near.agent.Log); strings.Contains(log, synhold.ErrBlocked.Error()) {
		t.Error("a stage's rules rejected a SYN that the proxy had held")
	}
}
