//go:build integration

package skew_test

import (
	"maps"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/fault/cluster"
)

// TestFlagsStay: scripts go on working. Every command and flag of the older programs is there.
func TestFlagsStay(t *testing.T) {
	t.Parallel()
	older, newer := offered(t, cluster.OlderPrograms()), offered(t, cluster.Programs())
	if len(older) < 500 {
		t.Errorf("the older programs have only %d commands and flags: their help was misread", len(older))
	}
	for _, line := range slices.Sorted(maps.Keys(older)) {
		if !newer[line] {
			t.Errorf("gone: %s", line)
		}
	}
}

// offered returns the commands of the programs in a folder, each alone and with each of its flags.
func offered(t *testing.T, dir string) map[string]bool {
	t.Helper()
	all := map[string]bool{}
	for _, name := range []string{"meshctl", "meshd", "mesh-proxy"} {
		describe(t, filepath.Join(dir, name), []string{name}, all)
	}
	return all
}

var (
	flagLine    = regexp.MustCompile(`(?m)^\s+(?:-\w, )?(--?[a-z0-9][a-z0-9-]+)`)
	subcommands = regexp.MustCompile(`Available Commands:\n((?:  .*\n)+)`)
)

// describe reads the help of a command and of those below it.
func describe(t *testing.T, program string, command []string, all map[string]bool) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), program, append(command[1:], "--help")...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s --help: %v\n%s", strings.Join(command, " "), err, out)
	}
	name := strings.Join(command, " ")
	all[name] = true
	for _, flag := range flagLine.FindAllSubmatch(out, -1) {
		all[name+" --"+strings.TrimLeft(string(flag[1]), "-")] = true
	}
	below := subcommands.FindSubmatch(out)
	if below == nil {
		return
	}
	for line := range strings.Lines(string(below[1])) {
		if sub := strings.Fields(line)[0]; sub != "help" {
			describe(t, program, append(slices.Clone(command), sub), all)
		}
	}
}
