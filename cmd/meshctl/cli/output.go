package cli

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// A Table is tabular output. It backs the table, wide, csv and name formats.
type Table struct {
	Columns []string
	Wide    int // index of the first column that only -o wide and csv show, or 0 if there is none
	// Rows have one cell per column. An empty cell is shown as a dash.
	Rows  [][]string
	Names []string // what -o name prints
}

// Add adds a row, and its name.
func (t *Table) Add(name string, cells ...string) {
	t.Names, t.Rows = append(t.Names, name), append(t.Rows, cells)
}

// Formats returns the values of -o.
func Formats() []string { return []string{"table", "wide", "json", "yaml", "csv", "name"} }

// CheckFormat returns an error if the -o value is unknown. Call it before sending a request.
func (a *App) CheckFormat() error {
	if slices.Contains(Formats(), a.Format) {
		return nil
	}
	near := ""
	if n := catalog.Closest(a.Format, Formats()); n != "" {
		near = " (did you mean " + n + "?)"
	}
	return Usage("unknown output format %q%s: use one of %s", a.Format, near, strings.Join(Formats(), ", "))
}

// Human reports whether the output format is human-readable.
func (a *App) Human() bool { return a.Format == "table" || a.Format == "wide" }

// Show prints t as a table, or value in a structured format, depending on -o.
func (a *App) Show(t Table, value any) error {
	switch a.Format {
	case "json":
		// A nil slice would be printed as null, which scripts can't iterate over.
		if list := reflect.ValueOf(value); list.Kind() == reflect.Slice && list.Len() == 0 {
			value = []any{}
		}

		return encode(a.Out, value, "  ")
	case "yaml":
		data, err := manifest.YAML(value)
		if err != nil {
			return err
		}
		_, err = a.Out.Write(data)
		return err
	case "csv":
		return writeCSV(a.Out, append([][]string{lower(t.Columns)}, t.Rows...)...)
	case "name":
		for _, n := range t.Names {
			if _, err := fmt.Fprintln(a.Out, terminal.Line(n)); err != nil {
				return err
			}
		}
		return nil
	default:
		if len(t.Rows) == 0 {
			a.Note("none")
			return nil
		}
		return a.WriteTable(a.Out, t)
	}
}

// ShowText prints text in human-readable formats, and otherwise calls Show. Build the text with terminal.Sprintf, so that no
// value can forge a line.
func (a *App) ShowText(text string, t Table, value any) error {
	if !a.Human() {
		return a.Show(t, value)
	}
	_, err := io.WriteString(a.Out, a.paintFacts(text))
	return err
}

// WriteTable writes a human-readable table.
func (a *App) WriteTable(out io.Writer, t Table) error {
	n := len(t.Columns)
	if t.Wide > 0 && a.Format != "wide" {
		n = t.Wide
	}
	rows, widths := append([][]string{t.Columns}, t.Rows...), make([]int, n)
	for _, row := range rows {
		for i, text := range row[:n] {
			widths[i] = max(widths[i], a.width(cell(text)))
		}
	}
	var b strings.Builder
	for i, row := range rows {
		b.WriteString(a.line(t.Columns, row[:n], widths, i > 0))
	}
	_, err := io.WriteString(out, b.String())
	return err
}

// line formats one row of a table, and widens any column that is too narrow for its cell.
func (a *App) line(columns, cells []string, widths []int, paint bool) string {
	var b strings.Builder
	for i, text := range cells {
		text = cell(text)
		width := a.width(text)
		widths[i] = max(widths[i], width)
		if paint && i < len(columns) {
			text = a.paintCell(columns[i], text)
		}
		b.WriteString(text)
		if i < len(cells)-1 {
			b.WriteString(strings.Repeat(" ", widths[i]-width+2))
		}
	}
	return b.String() + "\n"
}

// cell formats s for a table cell, replacing the line breaks and tabs that would break the layout.
func cell(s string) string {
	if strings.ContainsAny(s, "\t\n\r\v\f") {
		s = strings.Join(strings.Fields(s), " ")
	}
	return cmp.Or(terminal.Line(s), "-")
}

func lower(columns []string) []string {
	out := make([]string, len(columns))
	for i, c := range columns {
		out[i] = strings.ToLower(strings.ReplaceAll(c, " ", "_"))
	}
	return out
}

// encode writes value as JSON, on one line if indent is empty.
func encode(out io.Writer, value any, indent string) error {
	enc := json.NewEncoder(out)
	enc.SetEscapeHTML(false)
	enc.SetIndent("", indent)
	return enc.Encode(value)
}

// ShowLine prints a value as one line of JSON.
func (a *App) ShowLine(value any) error { return encode(a.Out, value, "") }

// Compact formats a decoded JSON value as one line of JSON.
func Compact(value any) string {
	var b bytes.Buffer
	if err := encode(&b, value, ""); err != nil {
		return fmt.Sprint(value)
	}
	return strings.TrimSuffix(b.String(), "\n")
}

// Note prints a message to standard error, formatted by terminal.Sprintf. It ignores errors, since there is nowhere to report them.
func (a *App) Note(format string, args ...any) {
	_, _ = fmt.Fprintln(a.Err, terminal.Sprintf(format, args...))
}

// Warn prints warnings from a server.
func (a *App) Warn(warnings []string) {
	for _, w := range warnings {
		a.Note("warning: %s", a.Suggestion(w))
	}
}

// Clock is the layout of a time with its time zone.
const Clock = time.DateTime + " MST"

// Time formats t for a table or CSV. It returns "" for the zero time.
func (a *App) Time(t time.Time) string {
	switch {
	case t.IsZero():
		return ""
	case a.Format == "csv":
		return t.UTC().Format(time.RFC3339)
	default:
		return t.Local().Format(time.DateTime)
	}
}

// Age returns the time since t, such as "5m0s". For CSV, it returns the timestamp.
func (a *App) Age(t time.Time) string {
	if a.Format == "csv" {
		return a.Time(t)
	}
	return Since(t)
}

// Ago returns the time since t, such as "5m0s ago". For CSV, it returns the timestamp.
func (a *App) Ago(t time.Time) string {
	if a.Format == "csv" || t.IsZero() {
		return a.Time(t)
	}
	return Since(t) + " ago"
}

// Expiry returns the time until t, such as "in 5m0s", or "expired" if over is set. For CSV, it returns the timestamp. It returns "" if t is nil.
func (a *App) Expiry(t *time.Time, over bool) string {
	switch {
	case t == nil:
		return ""
	case a.Format == "csv":
		return a.Time(*t)
	case over:
		return "expired"
	default:
		return "in " + time.Until(*t).Round(time.Second).String()
	}
}

// Since returns the time since t, or "-" for the zero time.
func Since(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return time.Since(t).Round(time.Second).String()
}

// FactLine formats a fact as a line with a status symbol.
func FactLine(f client.Fact) string {
	mark := map[string]string{client.FactOK: "✓", client.FactWarn: "!", client.FactFail: "✗"}[f.Mark]
	if f.Verdict == client.VerdictNoEvidence {
		mark = "?"
	}

	return " " + mark + " " + terminal.Line(f.Text) + "\n"
}

// FactTable returns a table with one row per fact.
func FactTable(facts []client.Fact) Table {
	t := Table{Columns: []string{"MARK", "FACT"}}
	for _, f := range facts {
		t.Add(f.Text, f.Mark, f.Text)
	}
	return t
}
