//go:build integration

// Package workload_test gives mesh identities to software of other languages. It needs root,
// python3 and mvn.
package workload_test

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

func prepare(t *testing.T, name string, args ...string) {
	t.Helper()
	if out, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", name, err, out)
	}
}

// await repeats a script in the host's folder until it succeeds, and returns what it printed.
func await(t *testing.T, h *machines.Host, script string) (out string) {
	t.Helper()
	check.Within(t, 2*time.Minute, script, func() string {
		r := h.Run("sh", "-ec", "{ "+script+"; } || { sleep 1; exit 1; }")
		if out = r.Stdout; r.Code != 0 {
			return fmt.Sprint(r)
		}
		return ""
	})
	return out
}

func TestIdentities(t *testing.T) {
	m := meshtest.Start(t, meshtest.Config{Namespaces: true, TrustDomain: "mesh.example.com"})
	h := m.AddMachine("vm")
	host := m.JoinMachine(h, meshtest.HostConfig{AgentHCL: fmt.Sprintf("workload_api { socket = %q }", h.Path("api.sock"))})
	host.DefineService("web", `workload { user = "root" }`)

	t.Run("python", func(t *testing.T) {
		prepare(t, "python3", "-m", "venv", h.Path("venv"))
		prepare(t, h.Path("venv", "bin", "pip"), "install", "-q", "spiffe")
		prepare(t, "cp", "client.py", h.Dir)
		const id = "spiffe://mesh.example.com/ns/default/svc/web"
		got := await(t, h, "SPIFFE_ENDPOINT_SOCKET=unix://$PWD/api.sock venv/bin/python client.py")
		if t.Log(got); got != id+" 1\n"+id+"\n"+id+"\n" {
			t.Error("want the identity three times, and one root")
		}
	})
	t.Run("kafka", func(t *testing.T) { kafka(t, m, h) })
}

const kafkaConfig = `process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:9094
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:9092,SSL://127.0.0.1:9093,CONTROLLER://127.0.0.1:9094
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT
log.dirs=%[1]s/kafka
ssl.keystore.type=PEM
ssl.keystore.location=%[1]s/kafka.pem
ssl.truststore.type=PEM
ssl.truststore.location=%[1]s/ca.pem
`

const kafkaService = `service "kafka" {
  certificate {
    cert   = "%[1]s/kafka.pem"
    key    = "%[1]s/kafka.pem"
    ca     = "%[1]s/ca.pem"
    reload = <<-END
      test ! -e %[1]s/started || %[2]s org.apache.kafka.tools.ConfigCommand --bootstrap-server 127.0.0.1:9092 --broker 1 --alter \
        --add-config listener.name.ssl.ssl.keystore.location=%[1]s/kafka.pem,listener.name.ssl.ssl.truststore.location=%[1]s/ca.pem
    END
  }
}
`

// kafka moves a running broker to a new root.
func kafka(t *testing.T, m *meshtest.Mesh, h *machines.Host) {
	t.Helper()
	prepare(t, "cp", "pom.xml", h.Dir)
	prepare(t, "mvn", "-q", "-f", h.Path("pom.xml"), "dependency:copy-dependencies")
	java := "java -XX:TieredStopAtLevel=1 -cp '" + filepath.Join(h.Dir, "target/dependency/*") + "'"
	h.Write(fmt.Sprintf(kafkaService, h.Dir, java), 0o644, "services.d", "kafka.hcl")
	h.Write(fmt.Sprintf(kafkaConfig, h.Dir), 0o644, "kafka.properties")
	await(t, h, "test -e kafka.pem && "+java+" kafka.tools.StorageTool format -t bWVzaGQtaW50ZXJvcC0wMQ -c kafka.properties")
	h.Start("kafka", "sh", "-c", "exec "+java+" kafka.Kafka kafka.properties")
	const serial = "openssl s_client -connect 127.0.0.1:9093 -CAfile ca.pem -verify_hostname kafka.service.mesh -verify_return_error </dev/null >shown" +
		" && openssl x509 -in shown -noout -serial"
	before := await(t, h, serial)
	await(t, h, "cp ca.pem started")
	m.AwaitOutput("", "ca", "rotate")
	await(t, h, "! cmp started ca.pem && test $(grep -c BEGIN ca.pem) = 1")
	after := await(t, h, serial)
	if t.Logf("the broker went from %s to %s", before, after); before == after {
		t.Error("it has its first certificate")
	}
}
