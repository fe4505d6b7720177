package harness

import (
	"fmt"
	"regexp"
	"strings"
)

// Section is one benchmark's part of docs/benchmarks.md. The rest of that page belongs to other benchmarks, or is written by hand.
type Section struct {
	Title, Intro string
	Date         string
	// Facts are about the machine, the programs and the run.
	Facts  []string
	Tables []Table
	// Images are written next to the page, by file name.
	Images map[string][]byte
}

// The headings that end a section, and those that end a table.
var (
	sectionEnd = regexp.MustCompile(`(?m)^## `)
	tableEnd   = regexp.MustCompile(`(?m)^###? `)
)

// Markdown returns the text of the section.
func (s Section) Markdown() string {
	var out strings.Builder
	fmt.Fprintf(&out, "## %s\n\n%s\n\nMeasured on %s:\n\n", s.Title, s.Intro, s.Date)
	for _, fact := range s.Facts {
		fmt.Fprintf(&out, "- %s\n", fact)
	}
	for _, t := range s.Tables {
		if len(t.Rows) > 0 {
			out.WriteString("\n" + t.markdown())
		}
	}
	return out.String()
}

// ReplaceIn returns a page in which the section replaces the one with the same title, or else comes last.
func (s Section) ReplaceIn(page string) string {
	before, _, after := cutPart(page, "## "+s.Title, sectionEnd)
	return joinParts(before, s.Markdown(), after)
}

// UpdateIn is like ReplaceIn, but keeps the tables that have no new rows. Each new table names its own run.
func (s Section) UpdateIn(page string) (string, error) {
	before, section, after := cutPart(page, "## "+s.Title, sectionEnd)
	if section == "" {
		return "", fmt.Errorf("the page has no section %q; create it with -write", s.Title)
	}

	for _, t := range s.Tables {
		if len(t.Rows) == 0 {
			continue
		}

		run := fmt.Sprintf("This table was measured separately, on %s: %s.", s.Date, strings.Join(s.Facts, "; "))
		t.Intro = strings.TrimSpace(t.Intro + "\n\n" + run)
		above, _, below := cutPart(section, "### "+t.Title, tableEnd)
		section = joinParts(above, t.markdown(), below)
	}
	return joinParts(before, section, after), nil
}

// cutPart splits text around the part from a heading to the next match of end. Without that heading, everything is before.
func cutPart(text, heading string, end *regexp.Regexp) (before, part, after string) {
	start := strings.Index("\n"+text, "\n"+heading+"\n")
	if start < 0 {
		return text, "", ""
	}

	body, stop := start+len(heading), len(text)
	if next := end.FindStringIndex(text[body:]); next != nil {
		stop = body + next[0]
	}
	return text[:start], text[start:stop], text[stop:]
}

// joinParts puts one blank line between the parts that aren't empty.
func joinParts(parts ...string) string {
	var kept []string
	for _, part := range parts {
		if part != "" {
			kept = append(kept, strings.TrimRight(part, "\n")+"\n")
		}
	}
	return strings.Join(kept, "\n")
}

// markdown returns the table with its heading and introduction.
func (t Table) markdown() string {
	var out strings.Builder
	fmt.Fprintf(&out, "### %s\n\n", t.Title)
	if t.Intro != "" {
		fmt.Fprintf(&out, "%s\n\n", t.Intro)
	}
	fmt.Fprintf(&out, "| %s |\n|%s\n", strings.Join(t.Columns, " | "), strings.Repeat("---|", len(t.Columns)))
	for _, row := range t.Rows {
		fmt.Fprintf(&out, "| %s |\n", strings.Join(row, " | "))
	}
	return out.String()
}
