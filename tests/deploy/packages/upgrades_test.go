//go:build integration

package packages_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// maxOldProcesses is how many old proxy processes can keep their sessions.
const maxOldProcesses = 8

// TestOldProcesses covers the proxy processes that package upgrades leave behind.
func TestOldProcesses(t *testing.T) {
	t.Parallel()
	deb := newPatchableDeb(t)

	for name, test := range map[string]func(*testing.T, *patchableDeb){
		"sessions":    sessionsSurviveUpgrades,
		"needrestart": needrestart,
		"supervision": oldProcessesEndWithUnit,
		"memory":      oldProcessesFitInMemory,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, deb)
		})
	}
}

const backendServices = `
service "echo" { port = 7000 }
service "db" { port = 5432 }
service "chat" {
  port     = 7003
  protocol = "http"
}
service "feed" {
  port     = 7004
  protocol = "grpc"
}
service "api" {
  port     = 7005
  protocol = "http"
}`

const clientServices = `
service "pool" {
  upstream "echo" { local_port = 9000 }
}
service "app" {
  upstream "db" { local_port = 9001 }
  upstream "chat" { local_port = 9003 }
  upstream "feed" { local_port = 9004 }
  upstream "api" { local_port = 9005 }
}
service "replica" {
  upstream "db" { local_port = 9002 }
}`

// upgradeMesh is two hosts with long sessions between them. The backend is also the server.
type upgradeMesh struct {
	client, backend *machines.Debian
	sessions        map[string]longSession
}

func startUpgradeMesh(t *testing.T, deb *patchableDeb) *upgradeMesh {
	t.Helper()

	network := machines.NewNetwork(t, "")
	backend := machines.Boot(network.Host(t, "backend"))
	client := machines.Boot(network.Host(t, "client"))

	startPostgres(backend)
	go serveEcho(backend.Listen(echoAddress))
	serveHTTP(t, backend.Listen("127.0.0.1:7003"))
	feed := serveGRPC(t, backend.Listen("127.0.0.1:7004"))
	serveHTTP(t, backend.Listen("127.0.0.1:7005"))

	deb.install(t, backend, deb.version(0, 0))
	deb.install(t, client, deb.version(0, 0))
	backend.Must("meshd init")
	for _, call := range []string{"pool echo", "app db", "app chat", "app feed", "app api", "replica db"} {
		backend.Must("meshctl intention allow " + call)
	}
	join(backend, backend, backendServices)
	join(client, backend, clientServices)

	awaitEcho(t, client)
	check.Retry(t, "every upstream responds", func() error {
		_, err := client.Try(`pg_isready -h 127.0.0.1 -p 9001 && pg_isready -h 127.0.0.1 -p 9002 &&
curl --fail 127.0.0.1:9003 && curl --fail 127.0.0.1:9005`)
		return err
	})

	return &upgradeMesh{client: client, backend: backend, sessions: map[string]longSession{
		"transaction": openTransaction(t, client),
		"replication": openReplication(t, client, backend),
		"WebSocket":   openWebSocket(t, client),
		"gRPC stream": openGRPCStream(t, client, feed),
	}}
}

// wantOpen uses every session that should still be open.
func (m *upgradeMesh) wantOpen(t *testing.T, after string) {
	t.Helper()

	for name, exchange := range m.sessions {
		if err := exchange(); err != nil {
			t.Fatalf("after %s, the %s is closed: %v", after, name, err)
		}
	}
}

// wantClosed checks that a change closes one session within a second of taking effect, and leaves the others open.
func (m *upgradeMesh) wantClosed(t *testing.T, name, change string, effective time.Time) {
	t.Helper()

	var err error
	check.Eventually(t, change+" closes the "+name, func() bool {
		err = m.sessions[name]()
		return err != nil
	})

	took := time.Since(effective)
	if closed, ok := errors.AsType[*closedError](err); ok {
		took = closed.at.Sub(effective)
	}
	if took < 0 {
		t.Errorf("the %s was closed %s before %s", name, -took, change)
	}
	t.Logf("%s closed the %s within %s", change, name, took.Round(time.Millisecond))
	check.Target(t, "closing the "+name, took, time.Second)

	delete(m.sessions, name)
	m.wantOpen(t, change)
}

func sessionsSurviveUpgrades(t *testing.T, deb *patchableDeb) {
	t.Helper()

	const (
		upgrades     = 12
		minorUpgrade = 4
	)

	m := startUpgradeMesh(t, deb)
	m.wantOpen(t, "the start")

	background := newLoad(t)
	background.addShortRequests(m.client)

	for n := 1; n <= upgrades; n++ {
		// Every process gets a session, so that none can exit by itself.
		background.addPooledConnection(m.client)

		version := deb.version(0, n)
		if n >= minorUpgrade {
			version = deb.version(1, n)
		}
		deb.install(t, m.backend, version)
		if n == minorUpgrade {
			m.backend.Must("systemctl restart meshd-server")
		}
		deb.install(t, m.client, version)
		m.wantOpen(t, "the upgrade to "+version)

		if n == maxOldProcesses {
			m.backend.Must("meshctl ca rotate --wait")
			m.wantOpen(t, "the CA rotation")

			for _, d := range m.hosts() {
				d.Must("systemctl restart meshd-agent")
			}
			m.wantOpen(t, "the agents' restart")
		}
	}

	// The processes beyond the limit take up to ten minutes to close the pool's connections.
	if check.Full() {
		check.Within(t, 12*time.Minute, "the youngest sessions are closed", m.excessProcesses)
		m.wantOpen(t, "closing the youngest sessions")
	}
	m.wantNoDeadline(t, deb.version(0, 0))
	m.enforce(t)

	m.backend.Must("meshctl proxy close-old --all --within 5s --wait --timeout 2m")
	check.Eventually(t, "the whole pool reconnects", func() bool { return background.reconnects.Load() >= upgrades })
	for _, d := range m.hosts() {
		check.Eventually(t, "only the active process remains", func() bool { return len(proxyPIDs(d)) == 1 })
	}

	background.stop()
	t.Logf("%d short requests, %d reconnects of the pool", background.requests.Load(), background.reconnects.Load())
}

func (m *upgradeMesh) hosts() []*machines.Debian {
	return []*machines.Debian{m.backend, m.client}
}

// excessProcesses describes a host that has more old processes than the limit, or returns "".
func (m *upgradeMesh) excessProcesses() string {
	for _, d := range m.hosts() {
		if pids := proxyPIDs(d); len(pids) > maxOldProcesses+1 {
			return fmt.Sprintf("%s has the proxy processes %v", d.Name, pids)
		}
	}
	return ""
}

// wantNoDeadline checks that each host is at the limit of old processes, and that a version is among those that keep their sessions.
func (m *upgradeMesh) wantNoDeadline(t *testing.T, version string) {
	t.Helper()

	const withoutDeadline = `meshctl proxy status --local -o json |
jq --raw-output '.. | objects | select(.state == "draining" and .until == null) | .version'`

	for _, d := range m.hosts() {
		check.Within(t, check.Timeout, "eight processes keep their sessions on "+d.Name, func() string {
			kept := strings.Fields(d.Must(withoutDeadline))
			if len(kept) != maxOldProcesses || !slices.Contains(kept, "v"+version) {
				return fmt.Sprintf("these versions have no deadline: %v", kept)
			}
			return ""
		})
	}
}

// enforce closes each session in a different way.
func (m *upgradeMesh) enforce(t *testing.T) {
	t.Helper()

	// --wait covers old processes, so the first exchange must already fail.
	for _, deny := range []struct{ session, call string }{{"transaction", "app db"}, {"gRPC stream", "app feed"}} {
		m.backend.Must("meshctl intention deny --replace --wait --timeout 2m " + deny.call)
		if m.sessions[deny.session]() == nil {
			t.Fatalf("the %s is still open after deny --wait", deny.session)
		}

		delete(m.sessions, deny.session)
		m.wantOpen(t, "the deny of "+deny.call)
	}

	leaves := m.backend.Must("meshctl ca leaves --node client")
	var serials []string
	for _, match := range regexp.MustCompile(`(?m)^(\S+) .*\breplica\b`).FindAllStringSubmatch(leaves, -1) {
		serials = append(serials, match[1])
	}
	if len(serials) == 0 {
		t.Fatalf("replica has no certificate:\n%s", leaves)
	}
	revoked := time.Now()
	for _, serial := range serials {
		m.backend.Must("meshctl ca revoke leaf " + serial)
	}
	m.wantClosed(t, "replication", "the revocation", revoked)

	m.backend.Must("meshctl intention allow app chat --replace --for 5s")

	// meshctl rounds the expiry down to a whole second, so only the stored time is exact.
	var stored []struct {
		Spec struct {
			Expires time.Time `json:"expires"`
		} `json:"spec"`
	}
	check.NoError(t, json.Unmarshal([]byte(m.backend.Must("meshctl get intention app chat -o json")), &stored))
	if len(stored) != 1 || stored[0].Spec.Expires.IsZero() {
		t.Fatalf("got %+v, want one intention with an expiry", stored)
	}
	m.wantClosed(t, "WebSocket", "the intention's expiry", stored[0].Spec.Expires)
}
