package main

import (
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestEveryDryRunIsCompared requires a case in package setup, which has the stand-in machine, for each command with --dry-run.
func TestEveryDryRunIsCompared(t *testing.T) {
	const table = "setup/parity_test.go"

	cases := string(check.Must(os.ReadFile(table)))

	for queue := append(linuxCommands(nil), agentCommand(nil), preShutdownCommand()); len(queue) > 0; queue = queue[1:] {
		command := queue[0]
		queue = append(queue, command.Commands()...)

		if command.Flag("dry-run") != nil && !strings.Contains(cases, strconv.Quote(command.CommandPath())+":") {
			t.Errorf("%s has no case in %s", command.CommandPath(), table)
		}
	}
}
