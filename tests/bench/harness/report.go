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
	"strings"
	"text/tabwriter"
)

// Table is a table of a report. Without rows, it isn't shown.
type Table struct {
	Title, Intro string
	Columns      []string
	Rows         [][]string
}

// markdown returns the table as a section of a page.
func (t Table) markdown() string {
	var out strings.Builder
	fmt.Fprintf(&out, "\n## %s\n\n", t.Title)
	if t.Intro != "" {
		fmt.Fprintf(&out, "%s\n\n", t.Intro)
	}
	fmt.Fprintf(&out, "| %s |\n|%s\n", strings.Join(t.Columns, " | "), strings.Repeat("---|", len(t.Columns)))
	for _, row := range t.Rows {
		fmt.Fprintf(&out, "| %s |\n", strings.Join(row, " | "))
	}
	return out.String()
}

// ReplaceIn returns a Markdown page in which the table replaces the section with the same title.
func (t Table) ReplaceIn(page string) (string, error) {
	before, section, ok := strings.Cut(page, "\n## "+t.Title+"\n")
	if !ok {
		return "", fmt.Errorf("the page has no section %q", t.Title)
	}

	end := strings.Index(section, "\n## ")
	if end < 0 {
		end = len(section)
	}
	return before + t.markdown() + section[end:], nil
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

// Page is a report as a page of the documentation.
type Page struct {
	Title, Intro string
	Date         string
	// Facts are about the machine, the programs and the run.
	Facts  []string
	Tables []Table
	Method []string
	// Usage says how to run the benchmark.
	Usage string
	// Images are written next to the page, by file name.
	Images map[string][]byte
}

// Markdown returns the text of the page.
func (p Page) Markdown() []byte {
	var out bytes.Buffer
	fmt.Fprintf(&out, "# %s\n\n%s\n\nMeasured on %s:\n\n", p.Title, p.Intro, p.Date)
	for _, fact := range p.Facts {
		fmt.Fprintf(&out, "- %s\n", fact)
	}
	for _, t := range p.Tables {
		if len(t.Rows) == 0 {
			continue
		}
		out.WriteString(t.markdown())
	}
	out.WriteString("\n## Method\n\n")
	for _, note := range p.Method {
		fmt.Fprintf(&out, "- %s\n", note)
	}
	fmt.Fprintf(&out, "\n## Run the benchmarks\n\n%s", p.Usage)
	return out.Bytes()
}

// Files are the files that a benchmark writes. An empty path writes none.
type Files struct {
	json, page string
}

// AddFlags adds -json with its default, and -write, whose usage names the page.
func (f *Files) AddFlags(fs *flag.FlagSet, json, page string) {
	fs.StringVar(&f.json, "json", json, "`file` for every single measurement; empty writes none")
	fs.StringVar(&f.page, "write", "", "`file` to write the report to as well: "+page)
}

// Write writes the measurements as JSON, and the page.
func (f Files) Write(measurements any, page Page) error {
	return errors.Join(f.WriteJSON(measurements), f.WritePage(page))
}

// WriteJSON writes only the measurements.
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

// WritePage writes only the page and its images.
func (f Files) WritePage(page Page) error {
	if f.page == "" {
		return nil
	}

	err := os.WriteFile(f.page, page.Markdown(), 0o644)
	for name, data := range page.Images {
		err = errors.Join(err, os.WriteFile(filepath.Join(filepath.Dir(f.page), name), data, 0o644))
	}
	return err
}
