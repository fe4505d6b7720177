//go:build integration

package databases_test

import (
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/check"
	"github.com/meshd/meshd/tests/machines"
)

// TestPatroniWithoutServers moves the primary while the mesh has no server.
func TestPatroniWithoutServers(t *testing.T) {
	t.Parallel()

	m, r, w := startPatroni(t)
	m.server.powerOff()
	w.awaitStreak("db-1")

	session := m.app.start("session", shop, python("demotion.py", r.connectionString())...)
	demotion := m.db[0].start("demotion", root, python("demotion.py")...)
	awaitOutput(t, session, "watching")
	awaitOutput(t, demotion, "watching")

	// PostgreSQL would end the session itself when it shuts down. With the backend paused, only the mesh can.
	const findBackend = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'"

	m.db[0].await("found", postgres, psql("postgres", "SELECT 'found' "+findBackend)...)
	backend := check.Must(strconv.Atoi(m.db[0].must(postgres, psql("postgres", "SELECT pid "+findBackend)...)))
	check.NoError(t, syscall.Kill(backend, syscall.SIGSTOP))

	var patronictl *machines.Process

	m.poll("db-1 is demoted", func() string {
		if !demotion.Running() {
			return ""
		}

		if patronictl == nil || !patronictl.Running() { // Patroni refuses a switchover if the candidate responds slowly
			patronictl = m.db[2].start("patronictl", postgres, r.script("switchover")...)
		}

		return "it is still the primary"
	})

	closedAfter := eventTime(t, session) - eventTime(t, demotion)
	demoted, resumed := w.next(), time.Now()
	check.NoError(t, syscall.Kill(backend, syscall.SIGCONT))

	roleCheck := catalog.Check{HTTP: "http://127.0.0.1:8008/primary", Interval: catalog.Duration(time.Second)}.WithDefaults()
	limit := roleCheck.Interval.Std() + roleCheck.Timeout.Std() + 2*time.Second
	t.Logf("the session closed %s after the demotion; the limit is %s", closedAfter, limit)

	if closedAfter > limit {
		t.Error("the session closed too late")
	}

	w.awaitStreak("db-2")
	t.Logf("db-2 took %d writes in a row within %s", streak, time.Since(resumed))
	w.stop()
	w.checkAvoided("db-1", demoted)
	w.checkStored(m.app.must(shop, psql(r.connectionString(), "SELECT number FROM ledger")...))
}

// eventTime waits for testdata/demotion.py, and returns its reading of the monotonic clock that all hosts share.
func eventTime(t *testing.T, p *machines.Process) time.Duration {
	t.Helper()
	check.NoError(t, awaitExit(t, p))

	return jsonLines[map[string]time.Duration](p)[0]["nanoseconds"]
}
