//go:build integration

package docs_test

import (
	"io/fs"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestSnippets parses or runs the commands of every page. Transcripts need bash, curl and Python.
func TestSnippets(t *testing.T) {
	root := os.DirFS("../../..")
	programs := build(t, root)
	if programs.NewSession(t.TempDir()).ReachesMesh(t.Context(), programs) {
		t.Fatal("a meshd server runs on this machine, and the transcripts would change its intentions: stop it first")
	}

	// Pages spend most of their time waiting for a mesh, so more of them run at once than t.Parallel would allow.
	var running errgroup.Group
	isolated := docs.CanIsolate(t.Context())
	if isolated {
		running.SetLimit(6)
	} else {
		t.Log("running one page at a time, because only root can give each mesh its own ports")
		running.SetLimit(1)
	}

	for _, part := range pageParts(t, root) {
		running.Go(func() error {
			t.Run(part.name, func(t *testing.T) {
				c := checker{programs: programs, isolated: isolated}
				for _, s := range part.snippets {
					c.check(t, s)
				}
			})
			return nil
		})
	}
	check.NoError(t, running.Wait())
}

// A pagePart is the snippets of a page that share a session.
type pagePart struct {
	name     string
	snippets []docs.Snippet
}

// pageParts separates each page's demo snippets from the rest. The demos come first, because they take longest.
func pageParts(t *testing.T, root fs.FS) []pagePart {
	t.Helper()

	var demos, others []pagePart
	for _, page := range pages(t, root) {
		demo, other := pagePart{name: page + "+demo"}, pagePart{name: page}
		for _, s := range snippets(t, root, page) {
			if s.Directive == docs.Demo {
				demo.snippets = append(demo.snippets, s)
			} else {
				other.snippets = append(other.snippets, s)
			}
		}
		demos, others = append(demos, demo), append(others, other)
	}

	return slices.DeleteFunc(slices.Concat(demos, others), func(part pagePart) bool { return len(part.snippets) == 0 })
}

// A checker checks the snippets of one pagePart in their order.
type checker struct {
	programs docs.Programs
	isolated bool
	session  *docs.Session // made by the first named file or transcript
	stopMesh func() error  // nil until a transcript needs a mesh
}

func (c *checker) check(t *testing.T, s docs.Snippet) {
	t.Helper()
	switch {
	case s.Lang == "hcl", s.Lang == "yaml", s.Lang == "json":
		c.file(t, s)
	case s.Runs():
		c.transcript(t, s)
	default:
		for _, step := range stepsOf(t, s) {
			c.script(t, s.Where(), step.Command)
		}
	}
}

// file saves a named file for the transcripts that follow it.
func (c *checker) file(t *testing.T, s docs.Snippet) {
	t.Helper()
	if s.Name != "" && s.Directive != docs.On && s.Schema() != docs.API && !strings.ContainsAny(s.Name, "*?") {
		if err := c.open(t).WriteFile(s.Name, s.Text); err != nil {
			t.Errorf("%s: %v", s.Where(), err)
		}
	}
}

// script checks commands without running them.
func (c *checker) script(t *testing.T, where, script string) {
	t.Helper()
	syntax := exec.CommandContext(t.Context(), "bash", "-n")
	syntax.Stdin = strings.NewReader(script)
	if out, err := syntax.CombinedOutput(); err != nil {
		t.Errorf("%s: %v\n%s", where, err, out)
		return
	}
	commands, err := docs.Commands(script)
	if err != nil {
		t.Errorf("%s: %v", where, err)
	}
	for _, command := range commands {
		if err := c.programs.Check(t.Context(), command); err != nil {
			t.Errorf("%s: %v", where, err)
		}
	}
}

func (c *checker) transcript(t *testing.T, s docs.Snippet) {
	t.Helper()
	session := c.open(t)
	if s.Directive != docs.Sandbox && c.stopMesh == nil {
		stop, err := session.StartMesh(t.Context(), c.programs, s.Directive)
		if err != nil {
			t.Fatalf("%s: %v", s.Where(), err)
		}
		c.stopMesh = stop

		hostJoined := docs.Step{Command: "meshctl proxy status", Output: "…\ndev dev ok …"}
		check.NoError(t, session.Run(t.Context(), hostJoined, docs.Wait))
	}
	for _, step := range stepsOf(t, s) {
		if err := session.Run(t.Context(), step, s.Mode); err != nil {
			t.Fatalf("%s:%d: %v", s.Page, s.Line+step.Line, err)
		}
	}
}

func (c *checker) open(t *testing.T) *docs.Session {
	t.Helper()
	if c.session != nil {
		return c.session
	}

	c.session = c.programs.NewSession(t.TempDir())
	c.session.Isolated = c.isolated
	t.Cleanup(func() {
		if err := c.session.StopJobs(); err != nil {
			t.Error(err)
		}
		if c.stopMesh != nil {
			check.NoError(t, c.stopMesh())
		}
	})

	return c.session
}
