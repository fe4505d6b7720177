package arch

import (
	"slices"
	"strings"
)

// ImportsPath is the list of what each package imports of this module:
//
//	intentions: ca/spiffe catalog
//
// `go test ./tests/repo/arch -update` writes it. A change of it is a change of the design,
// and is reviewed as one.
const ImportsPath = "tests/repo/arch/imports.txt"

// ImportList is the text that belongs into ImportsPath.
func (t *Tree) ImportList() string {
	var lines []string
	for name, p := range t.Packages {
		if !within(name, "tests") {
			lines = append(lines, strings.TrimSpace(name+": "+strings.Join(p.Imports, " "))+"\n")
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, "")
}
