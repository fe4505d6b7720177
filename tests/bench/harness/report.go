package harness

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"
)

// Table is a table of a report. Without rows, it isn't shown.
type Table struct {
	Title, Intro string
	Columns      []string
	Rows         [][]string
}

// Without returns the table without the columns that have one of these names, and the rows that have one in a cell.
func (t Table) Without(names ...string) Table {
	named := func(text string) bool { return slices.Contains(names, text) }
	keep := func(row []string) (cells []string) {
		for i, column := range t.Columns {
			if !named(column) {
				cells = append(cells, row[i])
			}
		}
		return cells
	}

	out := Table{Title: t.Title, Intro: t.Intro, Columns: keep(t.Columns)}
	for _, row := range t.Rows {
		if cells := keep(row); !slices.ContainsFunc(cells, named) {
			out.Rows = append(out.Rows, cells)
		}
	}
	return out
}

// WriteText writes lines and then tables for a terminal.
func WriteText(w io.Writer, lines []string, tables []Table) error {
	var out bytes.Buffer
	for _, line := range lines {
		fmt.Fprintln(&out, line)
	}
	for _, t := range tables {
		if len(t.Rows) == 0 {
			continue
		}
		fmt.Fprintf(&out, "\n%s\n", t.Title)
		if t.Intro != "" {
			fmt.Fprintln(&out, t.Intro)
		}
		fmt.Fprintln(&out, strings.Join(t.Columns, "\t"))
		for _, row := range t.Rows {
			fmt.Fprintln(&out, strings.Join(row, "\t"))
		}
	}
	aligned := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	if _, err := out.WriteTo(aligned); err != nil {
		return err
	}
	return aligned.Flush()
}

// Files are the files that a benchmark writes. An empty path writes none.
type Files struct {
	json, page string
}

// AddFlags adds -json with its default, and -write, which names the page.
func (f *Files) AddFlags(fs *flag.FlagSet, json string) {
	fs.StringVar(&f.json, "json", json, "`file` for every single measurement; empty writes none")
	fs.StringVar(&f.page, "write", "", "Markdown `file` in which to replace this benchmark's section, such as docs/benchmarks.md")
}

// WriteJSON writes the measurements.
func (f Files) WriteJSON(measurements any) error {
	if f.json == "" {
		return nil
	}

	data, err := json.MarshalIndent(measurements, "", " ")
	if err != nil {
		return err
	}
	return errors.Join(os.MkdirAll(filepath.Dir(f.json), 0o755), os.WriteFile(f.json, append(data, '\n'), 0o644))
}

// WriteSection replaces or appends a section of the page, and writes its images.
func (f Files) WriteSection(section Section) error {
	if f.page == "" {
		return nil
	}

	page, err := os.ReadFile(f.page)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}

	err = os.WriteFile(f.page, []byte(section.ReplaceIn(string(page))), 0o644)
	for name, data := range section.Images {
		err = errors.Join(err, os.WriteFile(filepath.Join(filepath.Dir(f.page), name), data, 0o644))
	}
	return err
}
