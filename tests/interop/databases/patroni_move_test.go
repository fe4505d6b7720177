//go:build integration

package databases_test

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const (
	// consulConfig serves DNS on port 53, as movedAgentConfig does, so that the hosts need no forwarding resolver.
	consulConfig = `
data_dir   = "/var/lib/consul"
retry_join = ["10.0.1.5"]
ports { dns = 53 }
`
	movedAgentConfig = `
consul_api {
  default_token_file = "/etc/meshd/consul-api.token"
  kv { servers = ["http://10.0.1.5:8500"] }
}
dns {
  addresses = ["127.0.0.1:53"]
  consul {}
}
`
	consulClientsPolicy = `policy "clients" {
  rules = [
    { kinds = ["service", "instance"], namespace = "default", name = "pg", verbs = ["read", "write"] },
    { kinds = ["node"], name = "*", verbs = ["read"] },
  ]
}`
	// patroniOnConsul takes the host's name and address.
	patroniOnConsul = `
scope: pg
name: %[1]s
consul: {host: "127.0.0.1:8500", register_service: true, service_check_interval: 1s}
restapi: {listen: "%[2]s:8008", connect_address: "%[2]s:8008"}
bootstrap:
  dcs: {ttl: 30, loop_wait: 2, retry_timeout: 10}
postgresql:
  listen: %[2]s:5432
  connect_address: %[2]s:5432
  data_dir: /var/lib/postgresql/data
  basebackup: {checkpoint: fast}
  use_unix_socket: true
  authentication:
    superuser: {username: postgres, password: CHANGE-ME}
    replication: {username: replicator, password: CHANGE-ME}
  pg_hba:
    - local all postgres peer
    - host replication replicator 10.0.1.0/24 scram-sha-256
    - host all all 10.0.1.0/24 scram-sha-256
`
	primaryName = "primary.pg.service.consul"
)

// TestPatroniMovesFromConsul follows docs/guide/consul.md with a real Consul, while an application writes to
// primary.pg.service.consul. Patroni is never restarted or reconfigured. The hosts have no systemd, so the test starts
// the programs that meshd join would.
func TestPatroniMovesFromConsul(t *testing.T) {
	t.Parallel()

	m := startPatroniOnConsul(t)
	one, two, three := m.db[0], m.db[1], m.db[2]
	m.switchOver("on Consul alone, as the control", two)

	m.meshctl("import", "consul", "--http-addr", m.bridge.Address+":8500", "--out", "/run/imported")
	m.meshctl("apply", "-f", "/run/imported/mesh", "--set", "consul")
	m.apply(consulClientsPolicy)

	if file := m.server.must(root, "cat", importedServices(two)+"/pg.yaml"); !strings.Contains(file, "primary") {
		t.Fatalf("the primary's file has no tag that can become stale:\n%s", file)
	}

	m.join(m.bridge, "catalog \"consul\" {\n  connect {}\n}\n")
	for _, h := range m.db {
		m.server.await("consul:"+h.Name, root, "meshctl", "get", "instances")
	}

	m.replaceConsulAgent(m.app) // it looks up services, so it moves first
	m.checkWrites("the application moves", two)

	m.switchOver("behind the bridge", three)
	m.moveMember(two)
	m.switchOver("from Consul to the mesh", two)
	m.switchOver("from the mesh to Consul", one)
	m.moveMember(three)
	m.switchOver("off the last Consul host", three)
	m.moveMember(one)

	m.poll("no instance is left in Consul", func() string {
		if list := m.meshctl("get", "instances"); strings.Contains(list, "consul:db-") {
			return list
		}

		return ""
	})
	m.bridge.agent.Kill(syscall.SIGTERM)
	m.meshctl("delete", "node", m.bridge.Name)

	two.agent.Kill(syscall.SIGKILL)
	_ = awaitExit(t, two.agent) // it was killed
	two.startAgent()
	two.await("pg/db-2", root, agentServices()...)
	m.checkWrites("the imported primary's agent restarts", three)

	m.switchOver("after the move", two)
	m.switchOver("off the imported primary", one) // Patroni deregisters db-2 while it is stopped

	// Replication is asynchronous, so only the switchovers promise to keep every write.
	m.writer.stop()
	m.writer.checkStored(one.must(postgres, psql("shop", "SELECT number FROM ledger")...))
	one.must(postgres, psql("shop", "TRUNCATE ledger")...)
	m.startWriting()
	m.cutPower("a power loss after the move")
}

// patroniMove is a Patroni cluster on its way from Consul to the mesh.
type patroniMove struct {
	*mesh

	bridge  *host // also runs Consul's server
	consul  consulcmd.Program
	consuls map[*host]*machines.Process
	primary *host
	writer  *writer
	checked int // the number of writes that checkWrites has seen
}

func startPatroniOnConsul(t *testing.T) *patroniMove {
	t.Helper()

	m := &patroniMove{mesh: startServer(t, options{}), consuls: map[*host]*machines.Process{}}
	m.consul = consulcmd.Require(t, consulcmd.Packaged)
	consulHost := func(name, address string, flags ...string) *host {
		h := newHost(t, m.server.network, checkout(), name, address)
		flags = append(flags, "-bind", address, "-hcl", consulConfig)
		command := append([]string{m.consul.Path}, m.consul.AgentArgs(flags...)...)
		m.consuls[h] = h.start("consul", root, command...)
		h.await(name, root, m.consul.Path, "catalog", "nodes")

		return h
	}

	m.bridge = consulHost("bridge-1", "10.0.1.5",
		"-server", "-bootstrap", "-client", "127.0.0.1 10.0.1.5", "-hcl", "connect { enabled = true }")
	m.app = consulHost("app-1", "10.0.1.21")

	for i := 1; i <= 3; i++ {
		h := consulHost(fmt.Sprint("db-", i), fmt.Sprint("10.0.1.1", i))
		h.put("/etc/patroni/config.yml", fmt.Sprintf(patroniOnConsul, h.Name, h.Address), 0o644)
		h.start("patroni", postgres, "env", driversPath, "patroni", "/etc/patroni/config.yml")
		m.db = append(m.db, h)

		if m.primary == nil {
			m.primary = h
			m.app.await(h.Address, root, "getent", "ahostsv4", primaryName)
			h.createShopDatabase(postgresSchema)
		}
	}

	m.awaitReplicas(m.primary)
	m.startWriting()

	return m
}

func (m *patroniMove) startWriting() {
	m.t.Helper()

	command := python("writer.py", "postgres-by-name", primaryName, password)
	m.writer = &writer{m.t, m.app.start(fmt.Sprint("writer-", m.checked), shop, command...)}
	m.checked = 0
	m.checkWrites("the writer starts", m.primary)
}

func importedServices(h *host) string { return "/run/imported/hosts/" + h.Name + "/services.d" }

func agentServices() []string { return []string{"curl", "-sf", "127.0.0.1:8500/v1/agent/services"} }

func (m *patroniMove) replaceConsulAgent(h *host) {
	m.t.Helper()

	h.must(root, m.consul.Path, "leave")
	check.NoError(m.t, awaitExit(m.t, m.consuls[h]))
	h.put("/etc/meshd/consul-api.token", m.meshctl("token", "create", "--policy", "clients"), 0o600)
	m.join(h, movedAgentConfig)
}

// moveMember moves a replica's host.
func (m *patroniMove) moveMember(h *host) {
	m.t.Helper()

	m.replaceConsulAgent(h)
	h.await("pg/"+h.Name, root, agentServices()...)

	file := check.Must(os.ReadFile(m.server.file(importedServices(h) + "/pg.yaml")))
	h.put("/etc/meshd/services.d/pg.yaml", string(file), 0o644)
	awaitOutput(m.t, h.agent, "an application has taken over an imported service")

	m.awaitReplicas(m.primary)
	m.checkWrites(h.Name+" moves", m.primary)
}

// awaitReplicas waits until the other members replicate from a primary, and the application can find them by their tag.
func (m *patroniMove) awaitReplicas(primary *host) {
	m.t.Helper()

	for _, h := range m.db {
		if h != primary {
			m.pollOutput(m.app, h.Address, "getent", "ahostsv4", "replica.pg.service.consul")
			m.pollOutput(primary, h.Address, psql("postgres", streamingReplicas)...)
		}
	}
}

// pollOutput is host.await for conditions that take many seconds.
func (m *patroniMove) pollOutput(h *host, want string, command ...string) {
	m.t.Helper()

	m.poll(fmt.Sprintf("%s: %q prints %q", h.Name, command, want), func() string {
		if r := h.run(postgres, command...); !strings.Contains(r.Stdout, want) {
			return "it prints: " + r.Stdout + r.Stderr
		}

		return ""
	})
}

func (h *host) isPrimary() bool {
	return strings.TrimSpace(h.run(postgres, psql("postgres", "SELECT pg_is_in_recovery()")...).Stdout) == "f"
}

func (m *patroniMove) switchOver(step string, to *host) {
	m.t.Helper()

	var patronictl *machines.Process

	m.poll(step+": "+to.Name+" is promoted", func() string {
		if to.isPrimary() {
			return ""
		}

		if patronictl == nil || !patronictl.Running() { // Patroni refuses a switchover if the candidate responds slowly
			patronictl = to.start("patronictl", postgres, "env", driversPath,
				"patronictl", "-c", "/etc/patroni/config.yml", "switchover", "--candidate", to.Name, "--force")
		}

		return "it is still a replica"
	})

	m.awaitReplicas(to)
	m.checkWrites("switchover "+step, to)
}

// cutPower turns the primary's host off, and lets Patroni choose its successor.
func (m *patroniMove) cutPower(step string) {
	m.t.Helper()

	m.primary.powerOff()
	m.db = slices.DeleteFunc(m.db, func(h *host) bool { return h == m.primary })

	var promoted int

	m.poll(step+": a replica is promoted", func() string {
		promoted = slices.IndexFunc(m.db, (*host).isPrimary)
		if promoted < 0 {
			return "there is no primary"
		}

		return ""
	})

	m.checkWrites(step, m.db[promoted])
}

// checkWrites waits until writes succeed on next. Since the previous call, they must have arrived first at the previous
// primary and then at next, and never at a replica.
func (m *patroniMove) checkWrites(step string, next *host) {
	m.t.Helper()

	m.writer.awaitStreak(next.Name)
	writes := m.writer.writes()[m.checked:]
	m.checked += len(writes)

	var (
		misdirected []write
		undelivered int
	)

	for _, w := range writes {
		switch {
		case w.Member == "":
			undelivered++
		case w.Error == "" && w.Member == next.Name:
			m.primary = next
		case w.Error != "" || w.Member != m.primary.Name:
			misdirected = append(misdirected, w)
		}
	}

	m.t.Logf("%s: %d writes, %d undelivered, %d misdirected", step, len(writes), undelivered, len(misdirected))

	if len(misdirected) > 0 {
		m.t.Errorf("%s: a write reached a member that wasn't the primary: %+v", step, misdirected[0])
	}
}
