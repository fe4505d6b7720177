//go:build integration

package databases_test

import (
	"os"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	guidePage = "docs/guide/databases.md"
	// password is the guide's placeholder, which the tests leave as it is.
	password = "CHANGE-ME"
)

// recipe is a section of the guide.
type recipe struct {
	t        *testing.T
	heading  string
	snippets []docs.Snippet
}

func readRecipe(t *testing.T, heading string) recipe {
	t.Helper()
	return readSection(t, guidePage, heading)
}

// readSection is like readRecipe, for any page.
func readSection(t *testing.T, page, heading string) recipe {
	t.Helper()
	_, section, found := strings.Cut(string(check.Must(os.ReadFile("../../../"+page))), "\n## "+heading+"\n")
	if !found {
		t.Fatalf("%s has no section %q", page, heading)
	}
	section, _, _ = strings.Cut(section, "\n## ")
	return recipe{t, heading, check.Must(docs.Snippets(page, section))}
}

// text returns the code block with a name.
func (r recipe) text(name string) string {
	r.t.Helper()
	for _, s := range r.snippets {
		if s.Name == name {
			return s.Text
		}
	}
	r.t.Fatalf("the section %q has no code block named %s", r.heading, name)
	return ""
}

// script returns the command that runs a code block.
func (r recipe) script(name string) []string { return []string{"sh", "-ec", r.text(name)} }

func (r recipe) connectionString() string { return strings.TrimSpace(r.text("connection-string")) }

// define installs a service file on hosts.
func (r recipe) define(name string, hosts ...*host) {
	r.t.Helper()
	for _, h := range hosts {
		h.put("/etc/meshd/"+name, r.text(name), 0o644)
	}
}

// configure installs a file that the guide shows for db-1 on each host, with that host's name, address and number.
func (r recipe) configure(path string, hosts ...*host) {
	r.t.Helper()
	for _, h := range hosts {
		own := strings.NewReplacer("db-1", h.Name, "10.0.1.11", h.Address, "server_id = 1", "server_id = "+strings.TrimPrefix(h.Name, "db-"))
		h.put(path, own.Replace(r.text(path)), 0o644)
	}
}
