package docs_test

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

const promisesFile = "testdata/outage-promises.txt"

// TestOutagePromises checks that every statement in the outage guide and in the outage sections of its reference names the tests that prove it, and that those tests exist.
func TestOutagePromises(t *testing.T) {
	t.Parallel()

	guide := string(check.Must(os.ReadFile("../../../docs/guide/outage.md")))
	rules, _, _ := strings.Cut(string(check.Must(os.ReadFile("../../../docs/reference/failures.md"))), "\n## Waiting for an instance\n")
	unproven := slices.Concat(statementsIn(guide), statementsIn(rules))
	sources := map[string]string{}

	for line := range strings.Lines(string(check.Must(os.ReadFile(promisesFile)))) {
		start, tests, ok := strings.Cut(strings.TrimSpace(line), " => ")
		if !ok || strings.HasPrefix(start, "#") {
			continue
		}

		index := slices.IndexFunc(unproven, func(statement string) bool { return strings.HasPrefix(statement, start) })
		if index < 0 {
			t.Errorf("no statement starts with %q: update %s", start, promisesFile)
			continue
		}

		unproven = slices.Delete(unproven, index, index+1)

		for test := range strings.FieldsSeq(tests) {
			dir, name, _ := strings.Cut(test, ".")
			if sources[dir] == "" {
				sources[dir] = testSource(dir)
			}

			if !strings.Contains(sources[dir], "\nfunc "+name+"(") {
				t.Errorf("%q relies on %s, which doesn't exist", start, test)
			}
		}
	}

	for _, statement := range unproven {
		t.Errorf("%s names no test for: %s", promisesFile, statement)
	}
}

// statementsIn returns a page's paragraphs, list items and table rows, except for its known limitations and the lines that introduce a list.
func statementsIn(page string) (statements []string) {
	page = regexp.MustCompile(`(?s)## Known limitations.*?(\n## |$)`).ReplaceAllString(page, "## ")
	page = regexp.MustCompile(`(?m)^#.*|^\|.*\n\|---.*`).ReplaceAllString(page, "")

	for _, block := range regexp.MustCompile(`(?m)^(\n|\| |- |\d\. )`).Split(page, -1) {
		block = strings.Join(strings.Fields(block), " ")
		if block != "" && !strings.HasSuffix(block, ":") {
			statements = append(statements, block)
		}
	}

	return statements
}

func testSource(dir string) string {
	var source strings.Builder
	for _, path := range check.Must(filepath.Glob(filepath.Join("../../..", dir, "*_test.go"))) {
		source.Write(check.Must(os.ReadFile(path)))
	}

	return source.String()
}
