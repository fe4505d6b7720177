package remedies_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/meshd/meshd/tests/e2e/remedies"
	"github.com/meshd/meshd/tests/testutil/check"
)

// unprovenCount is the length of unproven.txt. It may only decrease.
const unprovenCount = 3

var inventory = sync.OnceValue(func() []remedies.Suggestion { return check.Must(remedies.Scan(os.DirFS("../../.."))) })

// lookup returns the one suggestion in a file (given without .go) whose text is words, or else contains them.
func lookup(file, words string) (remedies.Suggestion, error) {
	var found []remedies.Suggestion
	for _, s := range inventory() {
		if !strings.HasSuffix("/"+s.File, "/"+file+".go") || !strings.Contains(s.Text, words) {
			continue
		}
		if s.Text == words {
			return s, nil
		}
		found = append(found, s)
	}
	if len(found) != 1 {
		return remedies.Suggestion{}, fmt.Errorf("%s.go has %d suggestions with %q, want one: %q", file, len(found), words, found)
	}
	return found[0], nil
}

// claim matches the steps that fail unless they see a suggestion and it works.
var claim = regexp.MustCompile(`(?m)^(?:advice|also|fix|look) (\S+) '([^']*)'`)

func TestEverySuggestionHasAScenario(t *testing.T) {
	t.Parallel()
	open := map[string]bool{}
	for _, s := range inventory() {
		open[s.String()] = true
	}
	for _, dir := range []string{"testdata", "testdata/*"} {
		for _, name := range check.Must(filepath.Glob(dir + "/*.txtar")) {
			script, _, _ := strings.Cut(string(check.Must(os.ReadFile(name))), "\n-- ")
			if regexp.MustCompile(`(?m)^(\[|skip\b|stop\b)`).MatchString(script) {
				t.Errorf("%s: every step of a scenario must run", name)
			}
			for _, m := range claim.FindAllStringSubmatch(script, -1) {
				s, err := lookup(m[1], m[2])
				if err != nil {
					t.Errorf("%s: %v", name, err)
				}
				delete(open, s.String())
			}
		}
		t.Logf("%d suggestions have a scenario, up to and including %s", len(inventory())-len(open), dir)
	}
	unproven := entries("unproven.txt")
	if len(unproven) != unprovenCount {
		t.Errorf("unproven.txt has %d entries, but unprovenCount is %d: lower the count, or write a scenario instead of adding an entry", len(unproven), unprovenCount)
	}
	for _, entry := range slices.Concat(unproven, entries("not-advice.txt")) {
		if !open[entry] {
			t.Errorf("this entry has a scenario or is no longer in the source, so remove it from its list:\n%s", entry)
		}
		delete(open, entry)
	}
	for _, s := range inventory() {
		if open[s.String()] {
			t.Errorf("no scenario follows this advice; see tests/e2e/remedies/README.md:\n%s", s)
		}
	}
}

func entries(file string) []string {
	lines := strings.Split(string(check.Must(os.ReadFile(file))), "\n")
	return slices.DeleteFunc(lines, func(line string) bool { return line == "" || line[0] == '#' })
}
