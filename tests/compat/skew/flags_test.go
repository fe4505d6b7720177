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
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestFlagsStay checks that every released command and flag still exists, so that scripts keep working.
func TestFlagsStay(t *testing.T) {
	t.Parallel()
	version := programs.Latest().Version
	older := offered(t, cluster.ReleasePrograms())
	n := len(older)
	for _, command := range slices.Sorted(maps.Keys(older)) {
		n += len(older[command])
		// Ask for each command by name, because the overview doesn't list all of them.
		text := help(t, cluster.Programs(), command)
		if !describes(text, command) {
			t.Errorf("removed since %s: %s", version, command)
			continue
		}
		newer := flagsIn(text)
		for _, flag := range older[command] {
			if !slices.Contains(newer, flag) {
				t.Errorf("removed since %s: %s --%s", version, command, flag)
			}
		}
	}
	t.Logf("%s has %d commands and flags", version, n)
	if n < 500 {
		t.Errorf("%s has only %d commands and flags: its help was misread", version, n)
	}
}

var (
	flagLine    = regexp.MustCompile(`(?m)^\s+(?:-\w, )?(--?[a-z0-9][a-z0-9-]+)`)
	aliasLine   = regexp.MustCompile(`\nAliases:\n  (.*)`)
	commandLine = regexp.MustCompile(`(?m)^  ([a-z][a-z0-9-]*) `)
)

// describes reports whether a help text is for the given command, by its name or by an alias.
// An unknown command prints its parent's help instead.
func describes(text, command string) bool {
	parent, name, ok := strings.CutLast(command, " ")
	if !ok {
		return true // the binary itself
	}
	usage := regexp.MustCompile(`Usage:\n  ` + regexp.QuoteMeta(parent) + ` ([a-z][a-z0-9-]*)\s`).FindStringSubmatch(text)
	if usage == nil {
		return false
	}
	aliases := aliasLine.FindStringSubmatch(text)
	return usage[1] == name || aliases != nil && slices.Contains(strings.Split(aliases[1], ", "), name)
}

// offered returns the flags of every command that the binaries in dir list in their help.
func offered(t *testing.T, dir string) map[string][]string {
	t.Helper()
	all := map[string][]string{}
	for queue := []string{"meshctl", "meshd", "mesh-proxy"}; len(queue) > 0; queue = queue[1:] {
		command := queue[0]
		text := help(t, dir, command)
		all[command] = flagsIn(text)
		for _, name := range subcommandsIn(text) {
			queue = append(queue, command+" "+name)
		}
	}
	return all
}

// subcommandsIn returns the commands that a help text lists, under one heading or in groups.
func subcommandsIn(text string) []string {
	_, usage, _ := strings.Cut(text, "Usage:\n")

	var names []string
	for section := range strings.SplitSeq(usage, "\n\n") {
		heading, body, _ := strings.Cut(section, "\n")
		if strings.HasPrefix(heading, " ") || heading == "Examples:" || !strings.HasSuffix(heading, ":") {
			continue
		}
		for _, match := range commandLine.FindAllStringSubmatch(body, -1) {
			if match[1] != "help" {
				names = append(names, match[1])
			}
		}
	}
	return names
}

// help returns the help text of a command, such as "meshctl ca rotate", from the binaries in dir.
func help(t *testing.T, dir, command string) string {
	t.Helper()
	words := strings.Fields(command)
	out, err := exec.CommandContext(t.Context(), filepath.Join(dir, words[0]), append(words[1:], "--help")...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s --help: %v\n%s", command, err, out)
	}
	return string(out)
}

// flagsIn returns the names of the flags in a help text, without their dashes.
func flagsIn(text string) []string {
	var names []string
	for _, flag := range flagLine.FindAllStringSubmatch(text, -1) {
		names = append(names, strings.TrimLeft(flag[1], "-"))
	}
	return names
}
