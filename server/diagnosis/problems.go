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
		alert := client.Alert{Code: string(p.Code), Severity: CheckMark(p), Node: node, Service: p.Service}
		f.addProblem(alert, "node "+node, p.Text, p.Node, p.Instance, string(p.Kind), p.Subject)
		if p.Code == causes.GatewayRejecting {
			f[len(f)-1].ID = GatewayOutageID(p)
		}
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

// CheckMark is like Mark, but for meshctl check, whose exit code doesn't depend on ingress certificates.
func CheckMark(p catalog.Problem) string {
	if p.Code == causes.GatewayRejecting && p.Kind == causes.CertificateRejected {
		return client.FactWarn
	}

	return Mark(p)
}

// GatewayOutageID returns the ID of the alert for a causes.GatewayRejecting problem, which the gateway's hosts share.
func GatewayOutageID(p catalog.Problem) string {
	return strings.Join([]string{string(p.Code), p.Service, p.Subject, string(p.Kind)}, "/")
}

// addProblem adds an alert that displays a text in the format of catalog.Problem.Text. The text doesn't affect the ID.
func (f *Findings) addProblem(alert client.Alert, about, text string, which ...string) {
	text, alert.Cause, alert.Remedy = SplitProblem(text)
	alert.Summary = about + ": " + text

	f.Add(alert, which...)
}

// SplitProblem separates the parts of a text in the format of catalog.Problem.Text, for display.
func SplitProblem(text string) (summary, cause, remedy string) {
	text, remedy = SplitRemedy(text)
	summary, cause, _ = strings.Cut(text, ": ")

	return summary, cause, remedy
}

// SplitRemedy separates the remedy from a text in the format of catalog.Problem.Text, for display.
func SplitRemedy(text string) (problem, remedy string) {
	problem, remedy, _ = strings.Cut(text, " → ")

	return problem, remedy
}
