//go:build integration

package delivery_test

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestRandomFaultsCatchPlantedBugs runs TestRandomFaults on copies of this package that have one bug each.
func TestRandomFaultsCatchPlantedBugs(t *testing.T) {
	t.Parallel()

	for name, bug := range map[string]struct{ file, right, wrong, symptom string }{
		"an abandoned request is held": {
			"decide.go", "return s.metOutage || ", "return ", "it ran after its client had given up",
		},
		"a refusal overtakes the close": {
			"session.go", "decide(now) == Fail", "false", "it failed, but its client can't see that",
		},
		"a role's call is held": {
			"decide.go", "hopeless || s.Roles", "hopeless", "it reached a role after an outage",
		},
		"each attempt restarts the bound": {
			"decide.go", "cmp.Or(b.since, time.Now())", "cmp.Or(time.Now(), b.since)", "it was held beyond the bound",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			source := check.Must(os.ReadFile(bug.file))
			if bytes.Count(source, []byte(bug.right)) != 1 {
				t.Fatalf("%s must contain %q once", bug.file, bug.right)
			}

			dir := t.TempDir()
			planted, overlay := filepath.Join(dir, bug.file), filepath.Join(dir, "overlay.json")
			replacements := map[string]any{"Replace": map[string]string{check.Must(filepath.Abs(bug.file)): planted}}

			check.NoError(t, os.WriteFile(planted, bytes.Replace(source, []byte(bug.right), []byte(bug.wrong), 1), 0o600))
			check.NoError(t, os.WriteFile(overlay, check.Must(json.Marshal(replacements)), 0o600))

			output, _ := exec.CommandContext(t.Context(), "go", "test", "-overlay", overlay, "-run", "^TestRandomFaults$", ".").CombinedOutput()
			if !bytes.Contains(output, []byte(bug.symptom)) {
				t.Errorf("the test didn't report that %s:\n%.2000s", bug.symptom, output)
			}
		})
	}
}
