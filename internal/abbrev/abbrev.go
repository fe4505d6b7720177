// Package abbrev shortens lists and text for messages.
package abbrev

import (
	"fmt"
	"strings"
	"unicode/utf8"
)

const ellipsis = "…"

// List joins up to limit items with commas, and counts the rest: "a, b and 3 more".
func List(items []string, limit int) string {
	if len(items) <= limit {
		return strings.Join(items, ", ")
	}

	return fmt.Sprintf("%s and %d more", strings.Join(items[:limit], ", "), len(items)-limit)
}

// Text shortens text to at most limit bytes, including the ellipsis that marks the cut. It never splits a character.
// The limit must be at least 3, the size of the ellipsis.
func Text(text string, limit int) string {
	if len(text) <= limit {
		return text
	}

	cut := limit - len(ellipsis)
	for cut > 0 && !utf8.RuneStart(text[cut]) {
		cut--
	}

	return text[:cut] + ellipsis
}
