//go:build integration

package databases_test

import (
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// queries are the totals of testdata/pool_load.py.
type queries struct {
	Succeeded int `json:"succeeded"`
	Failed    int `json:"failed"`
}

func totals(pool *machines.Process) queries {
	reports := append([]queries{{}}, jsonLines[queries](pool)...)
	return reports[len(reports)-1]
}

// upgradeUnderLoad replaces the application's proxy and then the database's, each time until no session from before is left. It
// returns the totals of a pool that validates a connection before each use, as the guide recommends, and of a pool that doesn't.
func upgradeUnderLoad(t *testing.T, dir string) (checked, unchecked queries) {
	t.Helper()
	m, connection := startPostgres(t, options{programs: dir, proxyFlags: []string{"--restart-drain-timeout", "40s"}}, postgresSchema)
	var pools []*machines.Process
	for _, mode := range []string{"checked", "unchecked"} {
		pools = append(pools, m.app.start("pool-"+mode, shop, python("pool_load.py", connection, mode)...))
	}
	useEveryConnection := func() {
		for _, pool := range pools {
			goal := totals(pool).Succeeded + 200
			check.Eventually(t, pool.Name+" runs more queries", func() bool { return totals(pool).Succeeded >= goal })
		}
	}
	useEveryConnection()
	db := m.db[0]
	for _, h := range []*host{m.app, db} {
		h.must(root, "meshctl", "proxy", "restart")
		restarted := db.must(postgres, psql("postgres", "SELECT now()")...)
		db.await("true", postgres, psql("postgres", "SELECT (count(*) = 0)::text FROM pg_stat_activity WHERE usename = 'shop' AND backend_start < '"+restarted+"'")...)
		useEveryConnection()
	}
	return totals(pools[0]), totals(pools[1])
}

// TestPoolThroughProxyUpgrade counts the queries that fail while both hosts' proxies are replaced.
func TestPoolThroughProxyUpgrade(t *testing.T) {
	t.Parallel()
	checked, unchecked := upgradeUnderLoad(t, checkout())
	t.Logf("with validation, %d queries failed and %d succeeded; without it, %d failed and %d succeeded",
		checked.Failed, checked.Succeeded, unchecked.Failed, unchecked.Succeeded)

	// A busy machine can stall a client between the validation and its query, which looks like an idle connection.
	if checked.Failed > 0 && (check.Full() || checked.Failed >= unchecked.Failed) {
		t.Errorf("%d queries failed with validation, and %d without; want fewer, and none on an idle machine", checked.Failed, unchecked.Failed)
	}
}
