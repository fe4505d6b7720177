package abbrev_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/internal/abbrev"
)

func TestList(t *testing.T) {
	t.Parallel()

	for items, want := range map[string]string{
		"":          "",
		"a":         "a",
		"a b":       "a, b",
		"a b c":     "a, b and 1 more",
		"a b c d e": "a, b and 3 more",
	} {
		if got := abbrev.List(strings.Fields(items), 2); got != want {
			t.Errorf("List(%q) = %q, want %q", items, got, want)
		}
	}
}

func TestText(t *testing.T) {
	t.Parallel()

	for text, want := range map[string]string{
		"":        "",
		"abcdef":  "abcdef",
		"abcdefg": "abc…",
		"abéééé":  "ab…",
		"😀😀":      "…",
	} {
		if got := abbrev.Text(text, 6); got != want {
			t.Errorf("Text(%q) = %q, want %q", text, got, want)
		}
	}
}
