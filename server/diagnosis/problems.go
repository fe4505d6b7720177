package diagnosis

import (
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/server/client"
)

// Problems returns one alert for each of a node's problems, in the same order.
func Problems(node string, problems []catalog.Problem) (f Findings) {
	for _, p := range problems {
		p = causes.Problem(p)
		alert := client.Alert{Code: string(p.Code), Severity: Mark(p), Node: node, Service: p.Service}
		f.addProblem(alert, "node "+node, p.Text, p.Node, p.Instance, string(p.Kind), p.Subject)
	}

	// Problems can share a kind and a subject, like two errors in one file. Number them, so that none hides another.
	count := map[string]int{}
	for i, alert := range f {
		count[alert.ID]++
		if count[alert.ID] > 1 {
			f[i].ID += "/" + strconv.Itoa(count[alert.ID])
		}
	}

	return f
}

// addProblem adds an alert that displays a text in the format of catalog.Problem.Text. The text doesn't affect the ID.
func (f *Findings) addProblem(alert client.Alert, about, text string, which ...string) {
	text, alert.Remedy = SplitRemedy(text)
	text, alert.Cause, _ = strings.Cut(text, ": ")
	alert.Summary = about + ": " + text

	f.Add(alert, which...)
}

// SplitRemedy separates the remedy from a text in the format of catalog.Problem.Text, for display.
func SplitRemedy(text string) (problem, remedy string) {
	problem, remedy, _ = strings.Cut(text, " → ")

	return problem, remedy
}
