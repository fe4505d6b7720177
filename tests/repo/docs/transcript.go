package docs

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// A Step is one command of a transcript and what it is said to print.
type Step struct {
	Line    int    // in the snippet's text, from 1
	Command string // without "$ "; lines continued by a backslash are kept
	Status  int    // from a comment "# exit N" at the command's end; else 0
	Output  string // stdout and stderr as a terminal shows them
}

var exitStatus = regexp.MustCompile(`\s+#\s*exit ([0-9]+)\b[^\n]*$`)

// Transcript splits a console snippet into its steps.
func Transcript(text string) ([]Step, error) {
	var steps []Step
	number, continued := 0, false
	for line := range strings.Lines(text) {
		number++
		line = strings.TrimRight(line, "\n")
		command, typed := strings.CutPrefix(line, "$ ")
		switch {
		case continued:
			last := &steps[len(steps)-1]
			last.Command += "\n" + line
			continued = strings.HasSuffix(line, "\\")
		case typed:
			steps = append(steps, Step{Line: number, Command: command})
			continued = strings.HasSuffix(line, "\\")
		case len(steps) == 0:
			return nil, fmt.Errorf("line %d: output before the first \"$ \" line", number)
		default:
			steps[len(steps)-1].Output += line + "\n"
		}
	}
	if len(steps) == 0 {
		return nil, fmt.Errorf("no line starts with \"$ \"")
	}
	if continued {
		return nil, fmt.Errorf("line %d: the last command is not complete", number)
	}
	for i := range steps {
		m := exitStatus.FindStringSubmatchIndex(steps[i].Command)
		if m == nil {
			continue
		}
		status, err := strconv.Atoi(steps[i].Command[m[2]:m[3]])
		if err != nil {
			return nil, fmt.Errorf("line %d: exit status: %w", steps[i].Line, err)
		}
		steps[i].Status = status
		steps[i].Command = steps[i].Command[:m[0]]
	}
	return steps, nil
}

// Matches compares printed output with what a transcript shows. In the transcript, … stands for any text within a
// line, or for any number of lines if it is alone on one. A time, duration, ID, revision or file size stands for any
// other value of its kind. Runs of blanks are equal, because columns move with their contents.
func Matches(want, got string) bool {
	return Once.Matches(want, got)
}

// Matches is like the function [Matches], except that counts may differ in [Live] mode: zero stands for any number, and
// other numbers for any but zero. Numbers that could be HTTP status codes must still be equal.
func (m Mode) Matches(want, got string) bool {
	kinds := variableKinds
	if m == Live {
		kinds = append(slices.Clone(kinds), anyNumber)
	}
	variable := regexp.MustCompile("(" + strings.Join(kinds, ")|(") + ")")

	var pattern strings.Builder
	for _, line := range lines(want) {
		if line == "…" {
			pattern.WriteString(`(?:.*\n)*`)
			continue
		}

		end := 0
		for _, match := range variable.FindAllStringSubmatchIndex(line, -1) {
			kind := slices.Index(match[2:], match[0]) / 2 // the group that matched
			pattern.WriteString(literal(line[end:match[0]]) + valuePattern(kinds[kind], line[match[0]:match[1]]))
			end = match[1]
		}
		pattern.WriteString(literal(line[end:]) + `\n`)
	}

	printed := strings.Join(append(lines(got), ""), "\n")

	return regexp.MustCompile("^" + pattern.String() + "$").MatchString(printed)
}

// variableKinds matches the values that differ between runs. The patterns must have no capturing groups.
var variableKinds = []string{
	`\b\d{4}-\d\d-\d\d(?:T[\d:.]+Z)?`,
	`\b\d\d:\d\d(?::\d\d(?:\.\d+)?)?\b`,
	`\b[0-9a-f]{6,}\b`,
	`\brevision \d+`,
	`\b\d+ bytes\b`,
	`<?\b(?:\d+(?:\.\d+)? ?(?:µs|ms|s|m|h|d))+\b`,
}

const (
	anyNumber     = `\b\d+(?:\.\d+)?\b`
	nonzeroNumber = `[0.]*[1-9][\d.]*`
)

var statusCode = regexp.MustCompile(`^[1-5]\d\d$`)

// valuePattern returns a pattern for what may be printed instead of a value of the given kind.
func valuePattern(kind, shown string) string {
	switch {
	case kind != anyNumber, strings.Trim(shown, "0.") == "":
		return kind
	case statusCode.MatchString(shown):
		return shown
	default:
		return nonzeroNumber
	}
}

// literal returns a pattern for text in which only … is special.
func literal(text string) string {
	return strings.ReplaceAll(regexp.QuoteMeta(text), "…", ".*")
}

func lines(text string) []string {
	text = strings.TrimRight(text, "\n")
	if text == "" {
		return nil
	}
	all := strings.Split(text, "\n")
	for i, line := range all {
		all[i] = strings.Join(strings.Fields(line), " ")
	}
	return all
}
