//go:build integration

package arch_test

import (
	"encoding/json"
	"go/ast"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	checkoutDir = "../../.."
	suitesPath  = "tests/suites.txt"
	nightlyPath = ".github/workflows/nightly.yml"

	// Special values in the columns of the suite table.
	noTarget = "-"
	ownJob   = "own-job"
	never    = "never"
)

// suite is a row of the suite table.
type suite struct{ name, small, full, nightly, description string }

func readCheckoutFile(name string) string {
	return string(check.Must(os.ReadFile(path.Join(checkoutDir, name))))
}

func readSuites(t *testing.T) []suite {
	t.Helper()

	var suites []suite
	for line := range strings.Lines(readCheckoutFile(suitesPath)) {
		fields := strings.Fields(line)
		switch {
		case len(fields) == 0 || strings.HasPrefix(line, "#"):
			continue
		case len(fields) < 5:
			t.Fatalf("%s: want five columns: %s", suitesPath, line)
		case slices.ContainsFunc(suites, func(s suite) bool { return s.name == fields[0] }):
			t.Fatalf("%s lists %s twice", suitesPath, fields[0])
		}

		suites = append(suites, suite{fields[0], fields[1], fields[2], fields[3], strings.Join(fields[4:], " ")})
	}

	return suites
}

// runMake returns make's output. It doesn't inherit the variables of a make that runs this test.
func runMake(t *testing.T, args ...string) string {
	t.Helper()

	cmd := exec.CommandContext(t.Context(), "make", args...)
	cmd.Dir = checkoutDir
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
	cmd.Stderr = t.Output()

	output, err := cmd.Output()
	if err != nil {
		t.Fatalf("make %s: %v", strings.Join(args, " "), err)
	}

	return string(output)
}

func TestWorkflowsRunTheSuites(t *testing.T) {
	t.Parallel()

	nightly := readCheckoutFile(nightlyPath)
	ciWords := strings.Fields(strings.ReplaceAll(runMake(t, "--dry-run", "ci"), "'", " "))

	var wantMatrix []string
	for _, s := range readSuites(t) {
		if s.small != noTarget && !slices.Contains(ciWords, s.small) {
			t.Errorf("make ci doesn't run %s: add it to LANES in the Makefile", s.small)
		}

		hasJob := regexp.MustCompile(`(?m)^[ -]*run: make ` + s.full + `\s`).MatchString(nightly)
		if hasJob != (s.nightly == ownJob) {
			t.Errorf("%s must be marked %s if and only if it has a job in %s", s.name, ownJob, nightlyPath)
		}

		if strings.Contains(s.description, "Not scheduled: ") != (s.nightly == never) {
			t.Errorf(`%s must say "Not scheduled: REASON" if and only if it is marked %s`, s.name, never)
		}

		if s.nightly != ownJob && s.nightly != never {
			wantMatrix = append(wantMatrix, s.full+" "+s.nightly)
		}
	}

	var matrix []string
	check.NoError(t, json.Unmarshal([]byte(runMake(t, "nightly-matrix")), &matrix))
	if diff := cmp.Diff(wantMatrix, matrix); diff != "" {
		t.Errorf("make nightly-matrix differs from %s; check its nightly column (-want +got):\n%s", suitesPath, diff)
	}

	for workflow, required := range map[string][]string{
		nightlyPath:                  {"cron:", "make nightly-matrix", "fromJSON(", "make ${{ matrix.arguments }}"},
		".github/workflows/test.yml": {"make ci"},
	} {
		for _, text := range required {
			if !strings.Contains(readCheckoutFile(workflow), text) {
				t.Errorf("%s lacks %q, so it doesn't run the suites", workflow, text)
			}
		}
	}
}

func TestSuitesListEveryTestTarget(t *testing.T) {
	t.Parallel()

	listed := []string{"docs", "docs-terraform"} // these run tests only to regenerate files
	for _, s := range readSuites(t) {
		listed = append(listed, s.small, s.full)
	}

	rule := regexp.MustCompile(`(?m)^([a-z][a-z0-9 -]*):.*\n((?:\t.*\n)+)`)
	runsTests := regexp.MustCompile(`SUITE\)|\$\(RACE\)|go test|bin/bench`)

	defined := []string{noTarget}
	for _, match := range rule.FindAllStringSubmatch(readCheckoutFile("Makefile"), -1) {
		for target := range strings.FieldsSeq(match[1]) {
			defined = append(defined, target)
			if runsTests.MatchString(match[2]) && !slices.Contains(listed, target) {
				t.Errorf("make %s runs tests: add it to %s", target, suitesPath)
			}
		}
	}

	for _, target := range listed {
		if !slices.Contains(defined, target) {
			t.Errorf("%s names the target %s, which has no recipe in the Makefile", suitesPath, target)
		}
	}
}

// TestSuitesReachEveryIntegrationTest doesn't check files that need another tag too, because arch.Load omits them.
func TestSuitesReachEveryIntegrationTest(t *testing.T) {
	t.Parallel()

	selections := scheduledSelections(t)
	tests := 0

	for _, file := range check.Must(loadCheckout()).Files {
		if !file.Test || !hasIntegrationTag(file.Syntax) {
			continue
		}

		for _, decl := range file.Syntax.Decls {
			function, ok := decl.(*ast.FuncDecl)
			if !ok || function.Recv != nil {
				continue
			}

			name := function.Name.Name
			if !strings.HasPrefix(name, "Test") || name == "TestMain" {
				continue
			}

			tests++
			includes := func(s testSelection) bool { return s.includes(path.Dir(file.Path), name) }
			if !slices.ContainsFunc(selections, includes) {
				t.Errorf("%s: no workflow runs %s: add it to a target in %s", file.Path, name, suitesPath)
			}
		}
	}

	if tests == 0 {
		t.Error("found no integration tests")
	}
}

func hasIntegrationTag(file *ast.File) bool {
	return slices.ContainsFunc(file.Comments, func(group *ast.CommentGroup) bool {
		expression, found := strings.CutPrefix(group.List[0].Text, "//go:build ")
		return found && slices.Contains(strings.Fields(expression), "integration")
	})
}

// scheduledSelections returns what each go test command with the integration tag selects, in CI and nightly.
func scheduledSelections(t *testing.T) []testSelection {
	t.Helper()

	args := []string{"--dry-run"}
	for _, s := range readSuites(t) {
		if s.small != noTarget {
			args = append(args, s.small)
		}
		if s.nightly != never {
			args = append(args, s.full)
		}
	}

	var selections []testSelection
	for command := range strings.Lines(strings.ReplaceAll(runMake(t, args...), "\\\n", " ")) {
		if strings.Contains(command, "go test -tags integration") {
			selections = append(selections, parseSelection(command))
		}
	}

	return selections
}

// testSelection is the set of top-level tests that a go test command runs.
type testSelection struct {
	packages  []string
	run, skip *regexp.Regexp // nil without the flag
}

func parseSelection(command string) testSelection {
	var selection testSelection
	var previous string

	for word := range strings.FieldsSeq(command) {
		topLevel, _, hasSubtests := strings.Cut(strings.Trim(word, "'"), "/")
		switch {
		case previous == "-run":
			selection.run = regexp.MustCompile(topLevel)
		case previous == "-skip" && !hasSubtests:
			selection.skip = regexp.MustCompile(topLevel)
		case strings.HasPrefix(word, "./"):
			selection.packages = append(selection.packages, path.Clean(word))
		}

		previous = word
	}

	return selection
}

func (s testSelection) includes(dir, test string) bool {
	hasPackage := slices.ContainsFunc(s.packages, func(pattern string) bool {
		prefix, recursive := strings.CutSuffix(pattern, "...")
		return pattern == dir || recursive && strings.HasPrefix(dir+"/", prefix)
	})

	return hasPackage && (s.run == nil || s.run.MatchString(test)) && (s.skip == nil || !s.skip.MatchString(test))
}
