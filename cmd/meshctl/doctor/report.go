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
		passed := fmt.Sprintf("%d checks passed (use --verbose to list them)", len(facts))
		if len(facts) == 1 {
			passed = "1 check passed (use --verbose to show it)"
		}
		return cli.FactLine(client.Fact{Mark: client.FactOK, Text: "no problems found: " + passed})
	}
	return b.String()
}

func (r *report) show(a *cli.App, all bool) error {
	return cli.Verdict(!r.Failed, a.ShowText(r.text(all), cli.FactTable(r.Facts), r))
}
