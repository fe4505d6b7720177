package fleet_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/repo/docs"
	"github.com/meshd/meshd/tests/testutil/check"
)

// applyDiff edits a file in dir. The guide's diffs start with "--- FILE", and their hunks have no line numbers.
func applyDiff(t *testing.T, dir, diff string) {
	t.Helper()

	header, hunks, _ := strings.Cut(diff, "\n")
	path := filepath.Join(dir, strings.TrimPrefix(header, "--- "))
	text := string(check.Must(os.ReadFile(path)))

	for hunk := range strings.SplitSeq(hunks, "@@\n") {
		var before, after strings.Builder
		for line := range strings.Lines(hunk) {
			if line[0] != '+' {
				before.WriteString(line[1:])
			}
			if line[0] != '-' {
				after.WriteString(line[1:])
			}
		}

		if count := strings.Count(text, before.String()); count != 1 {
			t.Fatalf("%s contains %q %d times, want once", path, before.String(), count)
		}
		text = strings.Replace(text, before.String(), after.String(), 1)
	}

	check.NoError(t, os.WriteFile(path, []byte(text), 0o600))
}

func TestDiffsMatchTheExample(t *testing.T) {
	dir := t.TempDir()
	check.NoError(t, os.CopyFS(dir, os.DirFS(exampleDir)))

	for _, snippet := range check.Must(docs.Snippets(guidePage, string(check.Must(os.ReadFile(guidePage))))) {
		if snippet.Lang == "diff" {
			applyDiff(t, dir, snippet.Text)
		}
	}
}
