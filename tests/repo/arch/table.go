package arch

import (
	"fmt"
	"io/fs"
	"slices"
	"strings"
)

// TablePath is the page that says what each package is for.
const TablePath = "docs/reference/packages.md"

// ImportsPath is the list of what each package imports of this module:
//
//	intentions: ca/spiffe catalog
//
// `go test ./tests/repo/arch -update` writes it. A change of it is a change of the design,
// and is reviewed as one.
const ImportsPath = "tests/repo/arch/imports.txt"

// A Row is one package of the table.
type Row struct {
	Package string
	Line    int // in TablePath
}

// Table reads the one table of docs/reference/packages.md whose columns are package and
// purpose:
//
//	| `intentions` | rules and who may call whom |
func Table(fsys fs.FS) ([]Row, error) {
	text, err := fs.ReadFile(fsys, TablePath)
	if err != nil {
		return nil, fmt.Errorf("read the table of packages: %w", err)
	}
	var rows []Row
	tables, inside := 0, false
	number := 0
	for line := range strings.Lines(string(text)) {
		number++
		cells, ok := cellsOf(line)
		switch {
		case !ok:
			inside = false
		case slices.Equal(cells, []string{"package", "purpose"}):
			tables++
			inside = true
		case inside && strings.Trim(strings.Join(cells, ""), ":-") == "":
			// The line under the heads.
		case inside:
			name, err := rowOf(cells)
			if err != nil {
				return nil, fmt.Errorf("%s:%d: %w", TablePath, number, err)
			}
			rows = append(rows, Row{Package: name, Line: number})
		}
	}
	if tables != 1 {
		return nil, fmt.Errorf("%s has %d tables headed | package | purpose |, want 1", TablePath, tables)
	}
	return rows, nil
}

// cellsOf splits a line of a table; false for any other line.
func cellsOf(line string) ([]string, bool) {
	line = strings.TrimSpace(line)
	if !strings.HasPrefix(line, "|") || !strings.HasSuffix(line, "|") || len(line) < 2 {
		return nil, false
	}
	cells := strings.Split(line[1:len(line)-1], "|")
	for i := range cells {
		cells[i] = strings.TrimSpace(cells[i])
	}
	return cells, true
}

// rowOf returns the package of a row.
func rowOf(cells []string) (string, error) {
	if len(cells) != 2 {
		return "", fmt.Errorf("row has %d cells, want 2", len(cells))
	}
	name, opened := strings.CutPrefix(cells[0], "`")
	name, closed := strings.CutSuffix(name, "`")
	if !opened || !closed || name == "" || strings.ContainsAny(name, "` ,{}*") {
		return "", fmt.Errorf("%q is not one package in backquotes", cells[0])
	}
	if cells[1] == "" {
		return "", fmt.Errorf("row of %s says no purpose", name)
	}
	return name, nil
}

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
