//go:build integration

package databases_test

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const postgresData = "/var/lib/postgresql/data"

// site is a mesh with one database host, and an application host that is also the mesh gateway.
type site struct {
	*mesh
	name, other string
	member      *host
	postgres    *machines.Process
	writer      *writer
}

func startSite(t *testing.T, network *machines.Network, name, other string, number int) *site {
	t.Helper()

	add := func(role string, last int) *host {
		return newHost(t, network, checkout(), fmt.Sprintf("%s-%d", role, number), fmt.Sprintf("10.0.1.%d%d", number, last))
	}

	s := &site{name: name, other: other, mesh: &mesh{t: t, server: add("server", 0), app: add("app", 1)}, member: add("db", 2)}
	s.server.put("/etc/meshd/server.hcl", fmt.Sprintf("trust_domain = \"%s.example.com\"\nadvertise = %q\n", name, s.server.Address), 0o600)
	s.server.start("server", root, "meshd", "server")
	s.server.await("", root, "meshctl", "members")
	s.join(s.app, "")
	s.join(s.member, "")

	gateway := fmt.Sprintf("service \"mesh-gateway\" {\nmesh_gateway { wan_address = \"%s:7444\" }\n}\n", s.app.Address)
	s.app.put("/etc/meshd/services.d/gateway.hcl", gateway, 0o644)

	return s
}

// follow applies a recipe that is written for site-a.
func (s *site) follow(r recipe) {
	own := strings.NewReplacer("site-b", s.other)
	s.member.put("/etc/meshd/services.d/postgres.hcl", own.Replace(r.text("services.d/postgres.hcl")), 0o644)
	r.define("services.d/shop.hcl", s.app)
	s.server.await("postgres-wal", root, "meshctl", "instances")
	s.apply(own.Replace(r.text("postgres.hcl")))
}

func (s *site) startPostgres() {
	s.postgres = s.member.start("postgres", postgres, "postgres", "-D", postgresData, "-c", "listen_addresses=127.0.0.1", "-c", "fsync=off")
	s.member.await("", postgres, psql("postgres", "SELECT 1")...)
}

// stopPrimary does a fast shutdown, which sends the remaining WAL to the replica.
func (s *site) stopPrimary() {
	s.member.await("streaming", postgres, psql("postgres", "SELECT state FROM pg_stat_replication")...)
	s.postgres.Kill(syscall.SIGINT)
	check.NoError(s.t, awaitExit(s.t, s.postgres))
}

// restartAsReplica waits until the mesh has seen the demotion, as the guide says.
func (s *site) restartAsReplica() {
	check.Within(s.t, check.Timeout, s.name+" has no primary", func() string {
		if out := s.meshctl("instances", "postgres", "-o", "wide"); strings.Contains(out, "primary") {
			return out
		}

		return ""
	})
	s.member.must(postgres, "touch", postgresData+"/standby.signal")
	s.startPostgres()
}

func (s *site) promote() { s.member.must(postgres, psql("postgres", "SELECT pg_promote()")...) }

// cutOff drops all packets between the site and another one, until the returned function is called.
func (s *site) cutOff(other *site) (restore func()) {
	addresses := strings.Join([]string{other.server.Address, other.app.Address, other.member.Address}, ", ")
	rules := fmt.Sprintf(`table ip cut {
chain input { type filter hook input priority 0; ip saddr { %s } drop; }
}
`, addresses)

	onAll := func(from *site, command ...string) {
		for _, h := range []*host{from.server, from.app, from.member} {
			h.put("/run/cut.nft", rules, 0o644)
			h.must(root, command...)
		}
	}
	onAll(s, "nft", "-f", "/run/cut.nft")

	for _, each := range []*site{s, other} {
		each.server.await("unreachable", root, "meshctl", "peers")
	}

	return func() { onAll(s, "nft", "delete table ip cut") }
}

// TestSwitchoverBetweenSites follows the peering guide while both sites write. It moves the primary to site-b, and then back,
// with the link cut halfway through.
func TestSwitchoverBetweenSites(t *testing.T) {
	t.Parallel()

	network := machines.NewNetwork(t, checkout())
	a, b := startSite(t, network, "site-a", "site-b", 1), startSite(t, network, "site-b", "site-a", 2)
	b.server.put("/run/peer.token", a.meshctl("peer", "token", b.name), 0o600)
	b.meshctl("peer", "join", a.name, "--token-file", "/run/peer.token")

	r := readSection(t, "docs/guide/peering.md", "Move a primary")
	a.follow(r)
	b.follow(r)

	a.member.must(postgres, "initdb", "--no-sync", "--auth-local=peer", "--auth-host=trust", "--pgdata", postgresData)
	a.member.must(postgres, "sh", "-c", `echo "primary_conninfo = 'host=127.0.0.1 port=9101'
wal_retrieve_retry_interval = 200ms" >> `+postgresData+"/postgresql.conf")
	a.startPostgres()

	// Each writer counts from zero, so a number isn't unique.
	a.member.createShopDatabase(strings.Replace(postgresSchema, "integer PRIMARY KEY", "integer, site text DEFAULT current_setting('application_name')", 1))
	b.member.await("", postgres, "pg_basebackup", "--host=127.0.0.1", "--port=9101", "--no-sync", "--checkpoint=fast", "--pgdata", postgresData)
	b.restartAsReplica()

	sites := []*site{a, b}
	awaitWrites := func(member *host) {
		for _, s := range sites {
			s.writer.awaitStreak(member.Name)
		}
	}

	for _, s := range sites {
		s.writer = s.startWriter("postgres", "host=127.0.0.1 port=9191 dbname=shop user=shop application_name="+s.name)
	}

	awaitWrites(a.member)

	a.stopPrimary()
	b.promote()
	a.restartAsReplica()
	awaitWrites(b.member)

	// The primary's own site doesn't notice a cut link.
	first := b.writer.next()
	restore := a.cutOff(b)

	b.writer.awaitStreak(b.member.Name)
	restore()
	awaitWrites(b.member)

	for _, one := range b.writer.writes()[first:] {
		if one.Error != "" {
			t.Fatalf("a local write failed during the cut: %+v", one)
		}
	}

	// Site-b's proxy learns of the demotion, but site-a's servers may not.
	b.stopPrimary()
	restore = a.cutOff(b)

	b.restartAsReplica()
	a.promote()
	a.writer.awaitStreak(a.member.Name)
	restore()
	awaitWrites(a.member)

	for _, s := range sites {
		s.writer.stop()
		s.writer.checkStored(a.member.must(postgres, psql("shop", "SELECT number FROM ledger WHERE site = '"+s.name+"'")...))

		for _, one := range s.writer.writes() {
			if strings.Contains(one.Error, "ReadOnly") {
				t.Fatalf("a write from %s reached a replica: %+v", s.name, one)
			}
		}
	}
}
