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
	"github.com/meshd/meshd/tests/programs"
)

// TestFlagsStay checks that every released command and flag still exists, so that scripts keep working.
func TestFlagsStay(t *testing.T) {
	t.Parallel()
	newer := offered(t, cluster.Programs())
	for _, release := range programs.Releases() {
		older := offered(t, cluster.ReleasePrograms(release))
		if len(older) < 500 {
			t.Errorf("%s has only %d commands and flags: its help was misread", release.Version, len(older))
		}
		for _, line := range slices.Sorted(maps.Keys(older)) {
			if !newer[line] {
				t.Errorf("removed since %s: %s", release.Version, line)
			}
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
