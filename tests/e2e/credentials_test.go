//go:build integration

package e2e_test

import (
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/oidc/oidctest"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestCredentials runs every cell of the table in docs/reference/access.md, from the top, on one mesh.
// It fails for a cell without a test, a test without a cell, and a command that its test doesn't run.
func TestCredentials(t *testing.T) {
	t.Parallel()
	tests := map[string]func(*credentialCell){}
	for credential, row := range map[string]credentialRow{
		"API token": apiTokenRow(), "join token": joinTokenRow(), "node certificate": nodeCertificateRow(), "leaf": leafRow(),
		"reusable join token": reusableTokenRow(), "peering token": peeringTokenRow(), "login": loginRow(), "cluster key": clusterKeyRow(), "audit key": auditKeyRow(),
	} {
		tests[credential+": list"], tests[credential+": revoke"], tests[credential+": rotate"] = row.list, row.revoke, row.rotate
	}
	cells := credentialCells(t)
	var names []string
	for _, c := range cells {
		names = append(names, c.name)
	}
	if want := slices.Sorted(maps.Keys(tests)); !slices.Equal(slices.Sorted(slices.Values(names)), want) {
		t.Fatalf("the table has the cells %q, and there are tests for %q", names, want)
	}
	mesh := newCredentialMesh(t)
	for _, c := range cells {
		t.Log(c.name)
		c.credentialMesh = mesh
		if tests[c.name](c); c.used == 0 || c.used < len(c.commands) {
			t.Errorf("%s: the test ran %d of the commands %q", c.name, c.used, c.commands)
		}
	}
}

type credentialRow struct{ list, revoke, rotate func(*credentialCell) }

func apiTokenRow() credentialRow {
	create := func(c *credentialCell) (accessor, secret string) {
		r := c.meshctl(0, "token", "create", "--policy", "read-only")
		c.authenticates(r.Stdout, true)
		return c.match(r.Stderr, `^token (\w+)`), r.Stdout
	}
	return credentialRow{
		list: func(c *credentialCell) {
			accessor, secret := create(c)
			c.lists(c.run(), "^"+accessor+" .*read-only", secret)
		},
		revoke: func(c *credentialCell) {
			accessor, secret := create(c)
			c.run("ACCESSOR", accessor)
			c.authenticates(secret, false)
		},
		rotate: func(c *credentialCell) {
			accessor, old := create(c)
			c.authenticates(c.run("ACCESSOR", accessor), true)
			c.authenticates(old, false)
		},
	}
}

func joinTokenRow() credentialRow {
	return credentialRow{
		list: func(c *credentialCell) {
			token := c.token("vm-c", "web")
			out := c.run()
			c.lists(out, `^\w{16} +vm-c +unused +web `, token)
			c.match(out, `^\w{16} +vm-a +used `)
		},
		revoke: func(c *credentialCell) {
			token := c.token("vm-d", "")
			c.run("ACCESSOR", c.match(c.meshctl(0, "token", "join", "list", "--node", "vm-d").Stdout, `^(\w{16}) `))
			c.joins(c.prepare("vm-d"), token, false)
		},
		rotate: func(c *credentialCell) {
			h, old := c.prepare("vm-e"), c.token("vm-e", "")
			c.run("NODE", "vm-e")
			token := c.run("NODE", "vm-e")
			c.joins(h, old, false)
			c.joins(h, token, true)
		},
	}
}

func reusableTokenRow() credentialRow {
	create := func(c *credentialCell, prefix string) (accessor, token string) {
		r := c.meshctl(0, "token", "join", "--name-prefix", prefix, "--services", "batch", "--max-uses", "2", "--ttl", "1h", "--forget-after", "1s")
		return c.match(r.Stderr, `^reusable join token (\w+)`), r.Stdout
	}
	return credentialRow{
		list: func(c *credentialCell) {
			accessor, token := create(c, "pool-")
			h := c.prepare("pool-a")
			c.joins(h, token, true)
			c.lists(c.run(), "^"+accessor+` +pool-\* +active +batch .* 1/2 +1s +pool-a$`, token)
			shows := func(what, pattern string) {
				check.Within(c.t, check.Timeout, what, func() string {
					if out := c.meshctl(0, "token", "join", "list", "--node", "pool-a", "-o", "wide").Stdout; !regexp.MustCompile(pattern).MatchString(out) {
						return out
					}
					return ""
				})
			}
			check.Eventually(c.t, "the host connects", func() bool { return strings.Contains(c.meshctl(0, "get", "node", "pool-a").Stdout, "connected") })
			h.agent.Stop()
			shows("the node is forgotten", `1/2 +1s +- +pool-a\n`)
			h.startAgent()
			shows("the host rejoins without a token", `1/2 +1s +pool-a +-\n`)
		},
		revoke: func(c *credentialCell) {
			accessor, token := create(c, "old-")
			c.run("ACCESSOR", accessor)
			c.joins(c.prepare("old-a"), token, false)
		},
		rotate: func(c *credentialCell) {
			accessor, old := create(c, "new-")
			h, token := c.prepare("new-a"), c.run("PREFIX", "new-", "SERVICE", "batch")
			c.run("ACCESSOR", accessor)
			c.joins(h, old, false)
			c.joins(h, token, true)
		},
	}
}

// admitScript runs "meshd server admit" with the server's socket in its default place.
const admitScript = `mount -t tmpfs none /run; mount -t tmpfs none /var/lib; mkdir /run/meshd; ln -s "$PWD/server.sock" /run/meshd/
exec "$0" server admit vm-a --token-file join.token`

func nodeCertificateRow() credentialRow {
	const node = "/node/vm-a"
	readmit := func(c *credentialCell, old, token string) {
		c.web.Write(token, 0o600, "join.token")
		if c.serial(node) == old {
			c.t.Errorf("%s: certificate %s is valid again", c.name, old)
		}
		c.web.answers("200", "http://127.0.0.1:9191/hello")
	}
	return credentialRow{
		list: func(c *credentialCell) { c.match(c.run("NODE", "vm-a"), `^\w+ +vm-a +spiffe://\S+`+node) },
		revoke: func(c *credentialCell) {
			old := c.serial(node)
			c.web.Write(c.meshctl(0, "token", "join", "--node", "vm-a", "--replace").Stdout, 0o600, "join.token") // lies on the stolen disk
			c.cuts(func() { c.run("NODE", "vm-a") })
			check.Within(c.t, check.Timeout, "the agent's older token is refused", func() string {
				if log := readFile(c.t, c.web.agent.Log); !strings.Contains(log, "unknown join token") {
					return "it says: " + tail(c.web.agent.Log, 5)
				}
				return ""
			})
			if r := c.server.Run("unshare", "--mount", "sh", "-ec", admitScript, filepath.Join(bin, "meshd")); r.Code == 0 || !strings.Contains(r.Stderr, "is revoked") {
				c.t.Errorf("meshd server admit for a revoked node: %+v", r)
			}
			readmit(c, old, c.meshctl(0, "token", "join", "--node", "vm-a", "--replace").Stdout)
		},
		rotate: func(c *credentialCell) {
			old := c.serial(node)
			c.run("NODE", "vm-a")
			readmit(c, old, c.run("NODE", "vm-a"))
		},
	}
}

func leafRow() credentialRow {
	const web = "/svc/web"
	return credentialRow{
		list: func(c *credentialCell) { c.match(c.run(), `^\w+ +vm-b +spiffe://\S+/svc/api`) },
		revoke: func(c *credentialCell) {
			serial := c.serial(web)
			c.cuts(func() { c.match(c.run("SERIAL", serial), "^"+serial+" .* yes$") })
		},
		rotate: func(c *credentialCell) {
			old := c.serial(web)
			if c.run("SERIAL", old); c.serial(web) == old {
				c.t.Errorf("%s: certificate %s is still valid", c.name, old)
			}
			c.web.answers("200", "http://127.0.0.1:9191/hello")
		},
	}
}

func peeringTokenRow() credentialRow {
	create := func(c *credentialCell) string { return c.meshctl(0, "peer", "token", "site-b").Stdout }
	return credentialRow{
		list: func(c *credentialCell) {
			token := create(c)
			c.lists(c.run(), `^site-b .*invited`, token)
		},
		revoke: func(c *credentialCell) {
			unused, remove := create(c), c.next("PEER", "site-b")
			c.meshctl(0, remove...)
			c.pairs(unused, false)
			used := create(c)
			c.pairs(used, true)
			c.meshctl(0, remove...)
			c.other.meshctl(0, "peer", "remove", "site-a")
			c.pairs(used, false)
		},
		rotate: func(c *credentialCell) {
			old := create(c)
			token := c.run("PEER", "site-b")
			c.pairs(old, false)
			c.pairs(token, true)
		},
	}
}

func loginRow() credentialRow {
	return credentialRow{
		list: func(c *credentialCell) {
			accessor, secret := c.login()
			c.lists(c.run(), "^"+accessor+" +"+oidctest.User, secret)
		},
		revoke: func(c *credentialCell) {
			accessor, secret := c.login()
			c.authenticates(secret, true)
			c.run("ACCESSOR", accessor)
			c.authenticates(secret, false)
		},
		rotate: func(c *credentialCell) {
			_, old := c.login()
			caSays(c.t, c.server.Run("env", c.asPerson(c.next()...)...), "logged out")
			_, secret := c.login(c.next()...)
			c.authenticates(old, false)
			c.authenticates(secret, true)
		},
	}
}
