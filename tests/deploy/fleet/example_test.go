// Package fleet_test deploys docs/examples/fleet with the commands of its guide, on machines with systemd.
// Without the integration tag, it only checks the example's files.
package fleet_test

import (
	"os"
	"strings"
	"testing"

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

// guideSteps returns the workstation's commands between a heading of the guide and the next one.
func guideSteps(t *testing.T, heading string) []docs.Step {
	t.Helper()

	_, section, _ := strings.Cut(string(check.Must(os.ReadFile(guidePage))), "## "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n##")

	var steps []docs.Step
	for _, snippet := range check.Must(docs.Snippets(guidePage, section)) {
		if snippet.Host == "workstation" {
			steps = append(steps, check.Must(docs.Transcript(snippet.Text))...)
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
