// Package fleet_test deploys docs/examples/fleet with the commands of its guide, on machines with systemd.
// Without the integration tag, it only checks the example's files.
package fleet_test

import (
	"errors"
	"io/fs"
	"os"
	"path"
	"strings"
	"testing"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"go.yaml.in/yaml/v3"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	exampleDir = "../../../docs/examples/fleet"
	guidePage  = "../../../docs/guide/fleet.md"
)

type inventoryGroup struct {
	Hosts map[string]struct {
		Address string `yaml:"ansible_host"`
	}
}

func readInventory(t *testing.T) map[string]inventoryGroup {
	t.Helper()

	var groups map[string]inventoryGroup
	check.NoError(t, yaml.Unmarshal(check.Must(os.ReadFile(exampleDir+"/inventory.yml")), &groups))

	return groups
}

// A guideStep is either a command, or a diff of one of the example's files.
type guideStep struct {
	docs.Step

	diff string
}

// guideSteps returns the workstation's commands and edits between a heading of the guide and the next one.
func guideSteps(t *testing.T, heading string) []guideStep {
	t.Helper()

	_, section, _ := strings.Cut(string(check.Must(os.ReadFile(guidePage))), "## "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n##")

	var steps []guideStep
	for _, snippet := range check.Must(docs.Snippets(guidePage, section)) {
		switch {
		case snippet.Lang == "diff":
			steps = append(steps, guideStep{diff: snippet.Text})
		case snippet.Host == "workstation":
			for _, step := range check.Must(docs.Transcript(snippet.Text)) {
				steps = append(steps, guideStep{Step: step})
			}
		}
	}
	if len(steps) == 0 {
		t.Fatalf("%s has no commands for the workstation under %q", guidePage, heading)
	}

	return steps
}

func TestSixCommands(t *testing.T) {
	steps := guideSteps(t, "Deploy")
	if len(steps) > 6 {
		t.Errorf("the first response takes %d commands, want at most 6", len(steps))
	}

	for _, step := range steps {
		if strings.ContainsAny(step.Command, ";&|(") {
			t.Errorf("%q is more than one command", step.Command)
		}
	}
}

// TestFiles checks the syntax of the example's files, and that only the inventory has the hosts' addresses.
func TestFiles(t *testing.T) {
	example := os.DirFS(exampleDir)
	inventory := readInventory(t)

	names := append(check.Must(fs.Glob(example, "*.*")), check.Must(fs.Glob(example, "*/*.*"))...)
	for _, name := range names {
		content := check.Must(fs.ReadFile(example, name))
		if err := checkSyntax(name, content); err != nil {
			t.Errorf("%s: %v", name, err)
		}

		for _, group := range inventory {
			for hostname, host := range group.Hosts {
				if name != "inventory.yml" && strings.Contains(string(content), host.Address) {
					t.Errorf("%s repeats the address of %s", name, hostname)
				}
			}
		}
	}
}

func checkSyntax(name string, content []byte) error {
	switch path.Ext(name) {
	case ".yml":
		return yaml.Unmarshal(content, new(any))
	case ".tf", ".hcl":
		_, problems := hclsyntax.ParseConfig(content, name, hcl.InitialPos)
		return errors.Join(problems.Errs()...)
	default:
		return nil
	}
}
