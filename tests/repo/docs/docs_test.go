package docs_test

import (
	"encoding/json/jsontext"
	"errors"
	"go/format"
	"io/fs"
	"os"
	"path"
	"testing"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"go.yaml.in/yaml/v3"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/resource"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// decoders holds, for every kind of file that people write, the code that
// reads it in the programs.
func decoders() map[docs.Schema]func(file string, src []byte) error {
	return map[docs.Schema]func(file string, src []byte) error{
		docs.Manifest: func(file string, src []byte) error {
			_, err := manifest.Load(file, src, resource.Kinds())
			return err
		},
		docs.Services: func(file string, src []byte) error {
			_, err := manifest.Definitions(file, src)
			return err
		},
		docs.Server: func(file string, src []byte) error {
			var c server.Config
			return manifest.DecodeConfig(file, src, &c)
		},
		docs.Agent: func(file string, src []byte) error {
			var c agent.Config
			return manifest.DecodeConfig(file, src, &c)
		},
		docs.API: func(_ string, src []byte) error {
			if v := jsontext.Value(src); !v.IsValid() {
				return errors.New("not well-formed JSON, or a name twice in one object")
			}
			return nil
		},
		docs.Ansible: func(_ string, src []byte) error {
			var v any
			return yaml.Unmarshal(src, &v)
		},
		docs.Nomad: func(file string, src []byte) error {
			_, problems := hclsyntax.ParseConfig(src, file, hcl.InitialPos)
			return errors.Join(problems.Errs()...)
		},
	}
}

// pages are the pages of the documentation, relative to the root.
func pages(t *testing.T, root fs.FS) []string {
	t.Helper()
	all := []string{"CHANGELOG.md", "CONTRIBUTING.md", "README.md", "tests/README.md"}
	err := fs.WalkDir(root, "docs", func(name string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() && path.Ext(name) == ".md" {
			all = append(all, name)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all
}

func snippets(t *testing.T, root fs.FS, page string) []docs.Snippet {
	t.Helper()
	src, err := fs.ReadFile(root, page)
	check.NoError(t, err)
	all, err := docs.Snippets(page, string(src))
	check.NoError(t, err)
	return all
}

// TestFileSnippets parses every fenced block that shows a file.
func TestFileSnippets(t *testing.T) {
	t.Parallel()
	root, decoders := os.DirFS("../../.."), decoders()
	for _, page := range pages(t, root) {
		for _, s := range snippets(t, root, page) {
			switch s.Lang {
			case "hcl", "yaml", "json":
				if decode := decoders[s.Schema()]; decode == nil {
					t.Errorf("%s: nothing decodes %s files", s.Where(), s.Schema())
				} else if err := decode(s.File(), []byte(s.Text)); err != nil {
					t.Errorf("%s: as %s: %v", s.Where(), s.Schema(), err)
				}
			case "go":
				if _, err := format.Source([]byte(s.Text)); err != nil {
					t.Errorf("%s: %v", s.Where(), err)
				}
			case "terraform": // tests/deploy/terraform applies them
				if _, problems := hclsyntax.ParseConfig([]byte(s.Text), s.Where(), hcl.InitialPos); problems.HasErrors() {
					t.Error(problems)
				}
			case "console", "sh": // TestSnippets checks them
			case "diff": // tests/deploy/fleet applies them
			case "text", "mermaid":
			default:
				t.Errorf("%s: unknown info string %q: hcl, terraform, yaml, json, console, sh, go, diff, mermaid or text", s.Where(), s.Lang)
			}
		}
	}
}

// designPages returns the DESIGN.md files next to the code, relative to the root.
func designPages(t *testing.T, root fs.FS) []string {
	t.Helper()

	var all []string
	err := fs.WalkDir(root, ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}

		switch d.Name() {
		case ".git", "bin", "node_modules":
			if d.IsDir() {
				return fs.SkipDir
			}
		case "DESIGN.md":
			all = append(all, name)
		}
		return nil
	})
	check.NoError(t, err)

	return all
}

// TestLinks follows every relative link of the manual and the design pages.
func TestLinks(t *testing.T) {
	t.Parallel()
	root := os.DirFS("../../..")
	for _, page := range append(pages(t, root), designPages(t, root)...) {
		problems, err := docs.BrokenLinks(root, page)
		if err != nil {
			t.Error(err)
		}
		for _, p := range problems {
			t.Error(p)
		}
	}
}

// build builds the programs that pages tell people to type.
func build(t *testing.T, root fs.FS) docs.Programs {
	t.Helper()
	dir := t.TempDir()
	check.NoError(t, programs.Install(dir, programs.Meshd, programs.MeshProxy, programs.Meshctl))
	makefile, err := fs.ReadFile(root, "Makefile")
	if err != nil {
		t.Fatal(err)
	}
	return docs.Programs{Dir: dir, Targets: docs.MakeTargets(string(makefile))}
}
