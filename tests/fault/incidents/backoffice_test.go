//go:build integration

package incidents_test

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// runCelery runs Redis, a Celery worker and a producer on three hosts. The result checks that they did their work.
func (m *mesh) runCelery() (verify func()) {
	broker, consumer, producer := m.hosts["data-1"], m.hosts["app-1"], m.hosts["app-2"]

	broker.Machine.Start("redis", "redis-server", "--bind", "127.0.0.1", "--save", "")
	broker.DefineService("broker", "port = 6379\nprotocol = \"tcp\"")

	for name, caller := range map[string]*host{"worker": consumer, "scheduler": producer} {
		m.Meshctl("intention", "allow", name, "broker")
		caller.DefineService(name, `upstream "broker" { local_port = 7002 }`)
		m.awaitCommand(caller, "redis-cli", "-e", "-p", "7002", "ping")
	}

	dir := check.Must(filepath.Abs("testdata"))
	worker := consumer.Machine.Start("celery", "/usr/bin/python3", "-B", "-m", "celery", "--workdir", dir, "-A", "jobs", "worker", "--pool", "solo")
	scheduler := producer.Machine.Start("scheduler", "/usr/bin/python3", "-B", filepath.Join(dir, "jobs.py"))

	return func() {
		tasks := strings.Count(string(check.Must(os.ReadFile(scheduler.Log))), "done\n")
		m.t.Logf("Celery completed %d tasks", tasks)

		if tasks == 0 || !worker.Running() || !scheduler.Running() {
			m.t.Error("Celery stopped working")
		}
	}
}

// writeScript alternates bursts of writes with idle periods, on one connection.
const writeScript = `INSERT INTO entries SELECT generate_series(1, 500);
\set pause random_exponential(1, 120, 6)
\sleep :pause s
`

// runReplication runs a PostgreSQL primary, a streaming replica and a writer on three hosts. The result checks that the replica kept up.
func (m *mesh) runReplication() (verify func()) {
	primary, replica, writer := m.hosts["data-1"], m.hosts["app-2"], m.hosts["app-1"]

	dir := check.Must(os.MkdirTemp("", "postgres")) // only root can enter the parent of t.TempDir
	m.t.Cleanup(func() { _ = os.RemoveAll(dir) })
	primary.Run("chown", "postgres", dir)

	serve := func(h *host, data string) {
		server := asPostgres(m.t, "postgres", "-D", data, "-F", "-h", "127.0.0.1", "-k", "")
		// Changing the user clears the parent-death signal. It is only safe with Start, whose thread doesn't exit.
		h.Machine.Start("postgres", "setpriv", append([]string{"--pdeathsig=KILL"}, server...)...)
		m.awaitCommand(h, "psql", query("5432", "SELECT 1")...)
	}

	primary.Run("setpriv", asPostgres(m.t, "initdb", "--no-sync", "--auth=trust", "-D", dir+"/primary")...)
	serve(primary, dir+"/primary")
	primary.Run("psql", query("5432", "CREATE TABLE entries (n int)")...)
	primary.DefineService("ledger", "port = 5432\nprotocol = \"tcp\"")

	for name, caller := range map[string]*host{"standby": replica, "accounting": writer} {
		m.Meshctl("intention", "allow", name, "ledger")
		caller.DefineService(name, `upstream "ledger" { local_port = 7003 }`)
		m.awaitCommand(caller, "psql", query("7003", "SELECT 1")...)
	}

	replica.Run("setpriv", asPostgres(m.t, "pg_basebackup", "-h", "127.0.0.1", "-p", "7003", "-D", dir+"/replica",
		"--write-recovery-conf", "--checkpoint=fast", "--no-sync")...)
	serve(replica, dir+"/replica")

	script := writer.Machine.Write(writeScript, 0o600, "write.sql")
	writes := writer.Machine.Start("pgbench", "pgbench", "-n", "-h", "127.0.0.1", "-p", "7003", "-U", "postgres", "-T", "86400", "-f", script, "postgres")

	rows := func(h *host) int {
		count := h.Run("psql", query("5432", "SELECT count(*) FROM entries")...)
		return check.Must(strconv.Atoi(strings.TrimSpace(count)))
	}

	return func() {
		written := rows(primary)
		check.Eventually(m.t, "the replica catches up", func() bool { return rows(replica) >= written })
		m.t.Logf("PostgreSQL replicated %d rows", written)

		if written == 0 || !writes.Running() {
			m.t.Error("the writes to PostgreSQL stopped")
		}
	}
}

// asPostgres returns the arguments for setpriv that run one of PostgreSQL's programs, which refuse to run as root.
func asPostgres(t *testing.T, program string, args ...string) []string {
	t.Helper()

	paths := check.Must(filepath.Glob("/usr/lib/postgresql/*/bin/" + program))
	if len(paths) == 0 {
		t.Fatal("PostgreSQL is not installed: run make setup")
	}

	return append([]string{"--reuid=postgres", "--regid=postgres", "--clear-groups", paths[len(paths)-1]}, args...)
}

// query returns the arguments for psql that run a statement on a local port.
func query(port, statement string) []string {
	return []string{"-XAt", "-h", "127.0.0.1", "-p", port, "-U", "postgres", "-c", statement}
}

// awaitCommand repeats a command until it succeeds.
func (m *mesh) awaitCommand(h *host, program string, args ...string) {
	m.t.Helper()

	m.poll(program+" succeeds on "+h.Machine.Name, func() string {
		if result := h.Machine.Run(program, args...); result.Code != 0 {
			return "it failed: " + result.Stderr
		}
		return ""
	})
}
