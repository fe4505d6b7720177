//go:build unix

package shell_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/internal/shell"
)

// paste runs a line in a real shell, and returns the arguments that meshctl got.
func paste(t *testing.T, program, line string) []string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), program, "-c", `meshctl() { printf '%s\0' "$@"; }; `+line)
	cmd.Dir = t.TempDir()
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s -c %s: %v\n%s", program, line, err, out)
	}
	if made, _ := os.ReadDir(cmd.Dir); len(made) > 0 {
		t.Errorf("%s -c %s created %v", program, line, made)
	}
	return strings.Split(strings.TrimSuffix(string(out), "\x00"), "\x00")
}

// awkwardValues returns values that a shell would split, expand or run if they weren't quoted.
func awkwardValues() []string {
	return []string{
		"", "web", "/*", "a b", "/$(date>ran)", "`date>ran`", "a;date>ran", "a&b|c", "it's", `'$(date>ran)'`, `"$HOME"`, `a\`, `\'`,
		"!!", "~", "#x", "{a,b}", "=ls", "%s", "grüße", "a\ndate>ran", "\n';date>ran;'", "\x1bc1", "\xff", "\u202eabc",
	}
}

// explain returns a command line that has value in three places, and the arguments that it stands for.
func explain(value string) (line string, args []string) {
	return shell.Command("meshctl explain %s id:%s --reason %s", value, value, value), []string{"explain", value, "id:" + value, "--reason", value}
}

func TestValuesSurviveAShell(t *testing.T) {
	t.Parallel()
	for _, value := range awkwardValues() {
		line, want := explain(value)
		if strings.ContainsAny(line, "\n\x1b\u202e") {
			t.Errorf("%q is not safe to print", line)
		}
		// An older sh lacks $'...'. It must still get the same number of words.
		got := paste(t, "sh", line)
		if len(got) != len(want) || !strings.Contains(line, "$'") && !cmp.Equal(want, got) {
			t.Errorf("sh: %s gives %q", line, got)
		}
	}
}

func TestValuesAreNeverFlags(t *testing.T) {
	t.Parallel()
	for _, row := range [][2]string{
		{shell.Command("meshctl instances %s -o wide", "web"), "meshctl instances web -o wide"},
		{shell.Command("meshctl instances %s -o wide", "--addr=x"), "meshctl instances -o wide -- --addr=x"},
		{shell.Command("meshctl explain %s %s GET --port %s --all", "a", "-b", "-c"), "meshctl explain --port -c --all -- a -b GET"},
		{shell.Command("meshctl intention allow %s %s --http %s", "*", "api", "GET /v1"), `meshctl intention allow "*" api --http "GET /v1"`},
		{shell.Path("-rf"), "./-rf"},
	} {
		if row[0] != row[1] {
			t.Errorf("got %s, want %s", row[0], row[1])
		}
	}
}
