package doctor

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// A report collects the results of a check.
type report struct {
	Facts  []client.Fact `json:"facts"`
	Failed bool          `json:"failed"`
	// Verdict is set by show. Unlike Failed, it reflects warnings and alerts. Covered says what it applies to.
	Verdict string `json:"verdict"`
	Covered string `json:"covered"`
	// Caveat is set if there may be active alerts that Facts doesn't list, because they are outside the report's scope.
	Caveat *client.Fact `json:"caveat,omitempty"`

	transient []string       // messages of failures that may be transient
	byID      map[string]int // the indexes of the facts that are also alerts
}

func (r *report) add(mark, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	r.Facts = append(r.Facts, client.Fact{Mark: mark, Text: text})
	if mark == client.FactFail {
		r.Failed = true
		r.transient = append(r.transient, text)
	}
}

// addUnobserved adds a fact for which there is no evidence. It keeps the mark that scripts know it by.
func (r *report) addUnobserved(mark, format string, args ...any) {
	r.Facts = append(r.Facts, client.Fact{Mark: mark, Verdict: client.VerdictNoEvidence, Text: fmt.Sprintf(format, args...)})
}

// addInstance adds an instance's health. An instance without health checks is passing by default, which is not evidence.
func (r *report) addInstance(mark, text string, checks int) {
	switch {
	case mark != client.FactOK:
		r.add(mark, "%s", text)
	case checks == 0:
		r.addUnobserved(mark, "%s, but has no health checks", text)
	default:
		r.add(mark, "%s (health checks: %d)", text, checks)
	}
}

// found adds findings. An unreachable node isn't treated as a transient failure.
func (r *report) found(all diagnosis.Findings) {
	if r.byID == nil {
		r.byID = map[string]int{}
	}
	for _, f := range all {
		if f.Code != "" {
			r.byID[f.ID] = len(r.Facts)
		}
		waiting := len(r.transient)
		if r.add(f.Severity, "%s", diagnosis.Line(f)); f.Code == diagnosis.CodeNodeStale {
			r.transient = r.transient[:waiting]
		}
	}
}

// awaited returns the subject and text of the first failure that may be transient, or empty strings if there is none.
func (r *report) awaited() (subject, text string) {
	if len(r.transient) == 0 {
		return "", ""
	}
	words := strings.Fields(r.transient[0])
	return strings.Join(words[:min(len(words), 2)], " "), r.transient[0]
}

// String returns the full human-readable report.
func (r *report) String() string { return r.text(true) }

// text formats the report with one line per fact, most severe first. Passing checks are included only if all is true.
func (r *report) text(all bool) string {
	severity := []string{client.FactFail, client.FactWarn, client.FactOK}
	facts := slices.SortedStableFunc(slices.Values(r.Facts), func(a, b client.Fact) int {
		return cmp.Compare(slices.Index(severity, a.Mark), slices.Index(severity, b.Mark))
	})
	var b strings.Builder
	for _, f := range facts {
		if all || f.Mark != client.FactOK {
			b.WriteString(cli.FactLine(f))
		}
	}
	if b.Len() == 0 {
		b.WriteString(cli.FactLine(r.allPassed()))
	}

	if r.Caveat != nil {
		b.WriteString(cli.FactLine(*r.Caveat))
	}

	return b.String()
}

// allPassed describes a report without warnings or failures.
func (r *report) allPassed() client.Fact {
	passed := 0

	for _, fact := range r.Facts {
		if fact.Verdict != client.VerdictNoEvidence {
			passed++
		}
	}

	text := fmt.Sprintf("%d checks passed (use --verbose to list them)", passed)
	if passed == 1 {
		text = "1 check passed (use --verbose to show it)"
	}

	if r.Caveat == nil {
		text = "no problems found: " + text
	}

	return client.Fact{Mark: client.FactOK, Text: text + "; this covers " + r.Covered}
}

// verdict is bad if the report has a problem, and no evidence if a part of it had to be skipped or alerts weren't read.
func (r *report) verdict() string {
	verdict := client.VerdictGood
	if r.Caveat != nil && r.Caveat.Verdict == client.VerdictNoEvidence {
		verdict = client.VerdictNoEvidence
	}

	for _, fact := range r.Facts {
		switch {
		case fact.Mark == client.FactOK:
		case fact.Verdict == client.VerdictNoEvidence:
			verdict = client.VerdictNoEvidence
		default:
			return client.VerdictBad
		}
	}

	return verdict
}

func (r *report) show(a *cli.App, all bool) error {
	r.Verdict = r.verdict()

	return cli.Verdict(!r.Failed, a.ShowText(r.text(all), cli.FactTable(r.Facts), r))
}
