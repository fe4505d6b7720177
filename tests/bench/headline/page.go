package headline

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/meshd/meshd/tests/bench/figure"
)

// page holds the tables of one section of the benchmark page, and collects the errors of all lookups.
type page struct {
	text string
	rows []row
	err  error
}

// row is a line of a table. A table is named after its heading.
type row struct {
	table          string
	columns, cells []string
}

func parsePage(markdown string) *page {
	var (
		p       = page{text: markdown}
		heading string
		columns []string
	)

	for line := range strings.Lines(markdown) {
		switch {
		case strings.HasPrefix(line, "### "):
			heading, columns = strings.Trim(line, "# \n"), nil
		case strings.HasPrefix(line, "| "):
			cells := strings.Split(strings.Trim(line, "| \n"), " | ")
			if columns == nil {
				columns = cells
			} else {
				p.rows = append(p.rows, row{table: heading, columns: columns, cells: cells})
			}
		}
	}

	return &p
}

// get returns the cell in a column without its emphasis, or figure.Missing.
func (r row) get(column string) string {
	i := slices.Index(r.columns, column)
	if i < 0 || i >= len(r.cells) {
		return figure.Missing
	}

	return strings.Trim(r.cells[i], "*")
}

func (p *page) errorf(format string, args ...any) {
	p.err = errors.Join(p.err, fmt.Errorf(format, args...))
}

// row returns the row of a table that starts with the given cells, and records an error if there is none.
func (p *page) row(table string, key ...string) row {
	for _, r := range p.rows {
		if r.table == table && len(r.cells) >= len(key) && slices.Equal(r.cells[:len(key)], key) {
			return r
		}
	}

	p.errorf("table %q has no row %q", table, key)
	return row{table: table}
}

// cell is like row.get, but records an error if the column doesn't exist.
func (p *page) cell(r row, column string) string {
	if !slices.Contains(r.columns, column) {
		p.errorf("table %q has no column %q", r.table, column)
	}

	return r.get(column)
}

// lowerBound starts a cell whose measurement ran out of time.
const lowerBound = "over "

// number returns the first number in a cell.
func (p *page) number(cell string) (n float64) {
	if _, err := fmt.Sscanf(strings.TrimPrefix(cell, lowerBound), "%f", &n); err != nil {
		p.errorf("read the number in %q: %w", cell, err)
	}

	return n
}

// positive is like number, but reads a zero as the largest value that rounds to it, so that it can be a divisor.
func (p *page) positive(cell string) float64 {
	if n := p.number(cell); n != 0 {
		return n
	}

	decimals := max(0, strings.Count(cell, "0")-1)
	return 0.5 * math.Pow10(-decimals)
}

// interval returns the bounds in a cell such as "0.83 (0.67 to 1.10)".
func (p *page) interval(cell string) (low, high float64) {
	_, bounds, _ := strings.Cut(cell, "(")
	if _, err := fmt.Sscanf(bounds, "%f to %f)", &low, &high); err != nil {
		p.errorf("read the interval in %q: %w", cell, err)
	}

	return low, high
}
