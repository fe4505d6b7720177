package docs_test

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/repo/docs"
)

// scaffolding lists shell idioms that only a test needs.
var scaffolding = []struct {
	pattern *regexp.Regexp
	advice  string
}{
	{
		regexp.MustCompile(`(?m)(^|[;&|] )\s*(until |while ! |break\b|(do )?sleep )|curl .*--retry`),
		"put <!-- test: wait --> before the block instead of polling",
	},
	{
		regexp.MustCompile(`\$!|kill \$\(cat |(?m:^)timeout \d.*&`),
		"end the command with &, and the test will stop it",
	},
	{
		regexp.MustCompile(`(?m)grep -\w*q|jq -e|^(test|\[\[?) |&& echo \w+$`),
		"show the output instead of asserting on it",
	},
}

// scaffoldingIn returns advice about the first such idiom in a script, or "" if it has none.
func scaffoldingIn(script string) string {
	for _, idiom := range scaffolding {
		if idiom.pattern.MatchString(script) {
			return idiom.advice
		}
	}

	return ""
}

// TestSnippetsAreForReaders keeps test scaffolding out of the manual, and output in it.
func TestSnippetsAreForReaders(t *testing.T) {
	t.Parallel()

	root := os.DirFS("../../..")
	for _, page := range pages(t, root) {
		if page == "tests/README.md" {
			continue
		}

		for _, snippet := range snippets(t, root, page) {
			for _, step := range stepsOf(t, snippet) {
				if advice := scaffoldingIn(step.Command); advice != "" {
					t.Errorf("%s: %s: %s", snippet.Where(), step.Command, advice)
				}
				if snippet.Runs() && strings.TrimSpace(step.Output) == "…" {
					t.Errorf("%s: %s: show some of the output", snippet.Where(), step.Command)
				}
			}
		}
	}
}

// stepsOf returns the steps of a transcript, or a script as a single step.
func stepsOf(t *testing.T, snippet docs.Snippet) []docs.Step {
	t.Helper()

	switch snippet.Lang {
	case "sh":
		return []docs.Step{{Command: snippet.Text}}
	case "console":
		steps, err := docs.Transcript(snippet.Text)
		if err != nil {
			t.Errorf("%s: %v", snippet.Where(), err)
		}
		return steps
	default:
		return nil
	}
}

func TestScaffoldingIsRecognized(t *testing.T) {
	t.Parallel()

	for script, want := range map[string]bool{
		"for i in $(seq 9); do curl api && break; done": true,
		"until curl api; do :; done":                    true,
		"sleep 5":                                       true,
		"curl -s --retry 20 api":                        true,
		"app & echo $! > app.pid":                       true,
		"kill $(cat pids)":                              true,
		"timeout 600 app &":                             true,
		"meshctl services | grep -q api":                true,
		"curl api && echo ready":                        true,
		"app > app.log 2>&1 &":                          false,
		"mkdir www && echo ok > www/index.html":         false,
		"for host in a b; do ssh $host uptime; done":    false,
		"while sleep 0.1; do curl api; done &":          false,
	} {
		if got := scaffoldingIn(script) != ""; got != want {
			t.Errorf("%q is scaffolding: got %t, want %t", script, got, want)
		}
	}
}
