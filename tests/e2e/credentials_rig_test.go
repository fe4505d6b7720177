//go:build integration

package e2e_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/oidc/oidctest"
	"github.com/meshd/meshd/tests/testutil/check"
)

const credentialsPage = "../../docs/reference/access.md"

// A credentialCell is one cell of the table of credentials. Its test runs the commands that the cell shows, and no copy of them.
type credentialCell struct {
	*credentialMesh

	name     string // such as "API token: revoke"
	commands []string
	used     int
}

// credentialCells reads the table, row by row.
func credentialCells(t *testing.T) (cells []*credentialCell) {
	t.Helper()
	table := regexp.MustCompile(`(?m)^\| credential \|.*\n(\|.*\n)+`).FindString(readFile(t, credentialsPage))
	if table == "" {
		t.Fatalf("%s has no table of credentials", credentialsPage)
	}
	split := func(line string) []string { return strings.Split(strings.Trim(line, "| "), " | ") }
	lines := strings.Split(strings.TrimSpace(table), "\n")
	columns, link, code := split(lines[0]), regexp.MustCompile(`\[(.*?)\]`), regexp.MustCompile("`meshctl (.*?)`")
	for _, line := range lines[2:] {
		row := split(line)
		name := link.FindStringSubmatch(row[0])
		if len(row) != len(columns) || name == nil {
			t.Fatalf("want a link and %d more cells in %s", len(columns)-1, line)
		}
		for i, text := range row[1:] {
			c := &credentialCell{name: name[1] + ": " + columns[i+1]}
			for _, command := range code.FindAllStringSubmatch(text, -1) {
				c.commands = append(c.commands, command[1])
			}
			cells = append(cells, c)
		}
	}
	return cells
}

// next returns the arguments of the cell's next command. values are pairs of a placeholder and its value.
func (c *credentialCell) next(values ...string) []string {
	c.t.Helper()
	if c.used == len(c.commands) {
		c.t.Fatalf("%s: the test expects more commands than %q", c.name, c.commands)
	}
	c.used++
	return strings.Fields(strings.NewReplacer(values...).Replace(c.commands[c.used-1]))
}

// run runs the cell's next command as the administrator, and returns its output.
func (c *credentialCell) run(values ...string) string {
	c.t.Helper()
	return c.meshctl(0, c.next(values...)...).Stdout
}

// match returns the last group of a pattern's first match in the output of a command.
func (c *credentialCell) match(output, pattern string) string {
	c.t.Helper()
	found := regexp.MustCompile("(?m)" + pattern).FindStringSubmatch(output)
	if found == nil {
		c.t.Fatalf("%s: no %s in\n%s", c.name, pattern, output)
	}
	return found[len(found)-1]
}

// lists checks that a list has a credential, and not its secret.
func (c *credentialCell) lists(output, pattern, secret string) {
	c.t.Helper()
	if c.match(output, pattern); strings.Contains(output, strings.TrimSpace(secret)) {
		c.t.Errorf("%s shows the secret", c.name)
	}
}

// credentialMesh has one of everything that needs a credential. The OpenID provider is a stand-in.
type credentialMesh struct {
	*spine

	provider *oidctest.StandIn
	other    *cluster
}

func newCredentialMesh(t *testing.T) *credentialMesh {
	t.Helper()
	c := newCluster(t)
	m := &credentialMesh{spine: &spine{cluster: c}, other: c.net.cluster(t, "srv-b", "b.example.com")}
	var err error
	if c.server.Inside(func() { m.provider, err = oidctest.Start(c.server.Dir) }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(m.provider.Close)
	t.Cleanup(func() { _ = os.RemoveAll(c.server.Path("person")) }) // it has the token of a login
	o := m.provider.Config
	c.configure(fmt.Sprintf("oidc {\nissuer = %q\nclient_id = %q\nclient_secret_file = %q\ntls_ca_file = %q\n}",
		o.Issuer, o.ClientID, o.ClientSecretFile, o.TLSCAFile))
	c.meshctl(0, "apply", "-f", c.server.Write(fmt.Sprintf("role \"ops\" {\npolicies = [\"read-only\"]\ngroups = [%q]\n}\n", oidctest.Group), 0o600, "ops.hcl"))
	c.server.Write(c.meshctl(0, "ca", "roots").Stdout, 0o600, "roots.pem")
	m.web, m.api = c.join("vm-a", "web"), c.join("vm-b", "api,echo")
	m.serve()
	m.allowed()
	return m
}

// authenticates checks whether the server accepts the secret of an API token or a login.
func (c *credentialCell) authenticates(secret string, want bool) {
	c.t.Helper()
	r := c.server.Run("env", "MESH_TOKEN="+strings.TrimSpace(secret), "MESH_CACERT=roots.pem", filepath.Join(bin, "meshctl"), "--addr", c.server.Address, "whoami")
	if r.Code != map[bool]int{true: 0, false: 5}[want] {
		c.t.Errorf("%s: whoami exits with %d, want the secret to work: %t\n%s", c.name, r.Code, want, r.Stderr)
	}
}

// asPerson returns the arguments of env that run meshctl with the login contexts of a person who works over SSH.
func (c *credentialCell) asPerson(args ...string) []string {
	return slices.Concat([]string{"XDG_CONFIG_HOME=" + c.server.Path("person"), "SSH_CONNECTION=x", filepath.Join(bin, "meshctl")}, args)
}

// login runs a login command, confirms it at the provider, and returns the accessor and the secret.
func (c *credentialCell) login(args ...string) (accessor, secret string) {
	c.t.Helper()
	if len(args) == 0 {
		args = []string{"login", c.server.Address, "--oidc", "--ca-cert", "roots.pem"}
	}
	p := c.server.Start("login-"+strings.Fields(c.name)[1]+fmt.Sprint(c.used), "env", c.asPerson(args...)...)
	check.Within(c.t, check.Timeout, "the login ends", func() string {
		if !p.Running() {
			return ""
		}
		if link := regexp.MustCompile(`https://\S+/confirm\S+\n`).FindString(readFile(c.t, p.Log)); link != "" {
			c.provider.ServeHTTP(httptest.NewRecorder(), httptest.NewRequestWithContext(c.t.Context(), http.MethodGet, strings.TrimSpace(link), nil))
		}
		return "it says: " + tail(p.Log, 5)
	})
	who := c.server.Run("env", c.asPerson("whoami")...)
	return c.match(who.Stderr+tail(p.Log, 5), `^token ([0-9a-f]{16})`), c.match(c.server.Run("grep", "-rh", "mesht_", "person").Stdout, `mesht_[\w-]+`)
}

// joins starts the agent of a new host with a join token, and checks whether it is admitted.
func (c *credentialCell) joins(h *member, token string, want bool) {
	c.t.Helper()
	h.Write(token, 0o600, "join.token")
	h.startAgent()
	check.Within(c.t, check.Timeout, c.name+": the servers decide on "+h.Name, func() string {
		if log := tail(h.agent.Log, 5); want && fileExists(h.Path("join.token")) || !want && (h.agent.Running() || !strings.Contains(log, "revoked")) {
			return "the agent says: " + log
		}
		return ""
	})
}

// pairs lets the other mesh use a peering token, and checks whether it is accepted.
func (c *credentialCell) pairs(token string, want bool) {
	c.t.Helper()
	file := c.other.server.Write(token, 0o600, "peer.token")
	c.other.meshctl(map[bool]int{true: 0, false: 7}[want], "peer", "join", "site-a", "--token-file", file)
	_ = os.Remove(file)
}

// serial waits for a valid certificate of vm-a whose identity ends in a suffix, and returns its serial number.
func (c *credentialCell) serial(suffix string) (serial string) {
	c.t.Helper()
	valid := regexp.MustCompile(`(?m)^(\w+) +vm-a +\S+` + suffix + ` .* -$`)
	check.Within(c.t, check.Timeout, c.name+": vm-a has a certificate for "+suffix, func() string {
		out := c.meshctl(0, "ca", "leaves", "--node", "vm-a").Stdout
		if found := valid.FindStringSubmatch(out); found != nil {
			serial = found[1]
			return ""
		}
		return "it has " + out
	})
	return serial
}

// cuts checks that revoke closes a connection that web has open.
func (c *credentialCell) cuts(revoke func()) {
	c.t.Helper()
	c.web.answers("200", "http://127.0.0.1:9191/hello")
	session := c.web.connect("127.0.0.1:9192")
	exchange(c.t, session, "before")
	revoke()
	caWantCut(c.t, session)
}
