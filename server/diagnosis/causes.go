package diagnosis

import (
	"cmp"
	"slices"
	"strings"

	"github.com/meshd/meshd/server/client"
)

const (
	// PathArrow separates the services in a symptom's path.
	PathArrow = " → "
	// PathGap replaces the services that a path omits.
	PathGap = "…"
)

// Compare sorts failures before warnings, and then by subject: servers, nodes, services.
func Compare(a, b client.Alert) int {
	rank := func(a client.Alert) int {
		depth := slices.Index([]bool{a.Node == "" && a.Service == "", a.Service == "", true}, true)
		if a.Severity != client.FactFail {
			depth += 3
		}
		return depth
	}
	return cmp.Or(cmp.Compare(rank(a), rank(b)), a.Since.Compare(b.Since), cmp.Compare(a.ID, b.ID))
}

// An Incident is a root cause with its symptoms.
type Incident struct {
	Cause    client.Alert
	Symptoms []client.Alert
}

// Severity returns the highest severity of the incident's alerts.
func (i Incident) Severity() string {
	if slices.ContainsFunc(i.Symptoms, func(a client.Alert) bool { return a.Severity == client.FactFail }) {
		return client.FactFail
	}
	return i.Cause.Severity
}

// Incidents groups alerts by their root cause, keeping their order. A symptom whose cause is not among them becomes an incident of its
// own, and loses all references to the cause.
func Incidents(alerts []client.Alert) (all []Incident) {
	roots, symptoms := map[string]bool{}, map[string][]client.Alert{}
	for _, a := range alerts {
		roots[a.ID] = a.CausedBy == ""
	}
	for _, a := range alerts {
		if a.CausedBy != "" && roots[a.CausedBy] {
			symptoms[a.CausedBy] = append(symptoms[a.CausedBy], a)
		} else {
			a.CausedBy, a.Path = "", ""
			all = append(all, Incident{Cause: a})
		}
	}
	for i := range all {
		all[i].Symptoms = symptoms[all[i].Cause.ID]
	}
	return all
}

// Ranked returns the alerts of Incidents as a flat list. The most severe incident is first, and among equals the one with the most
// symptoms. Each cause is followed by its symptoms, nearest first.
func Ranked(alerts []client.Alert) []client.Alert {
	incidents := Incidents(alerts)
	slices.SortFunc(incidents, func(a, b Incident) int {
		// "fail" sorts before "warn".
		return cmp.Or(cmp.Compare(a.Severity(), b.Severity()), cmp.Compare(len(b.Symptoms), len(a.Symptoms)), Compare(a.Cause, b.Cause))
	})
	out := make([]client.Alert, 0, len(alerts))
	for _, i := range incidents {
		slices.SortFunc(i.Symptoms, func(a, b client.Alert) int {
			return cmp.Or(cmp.Compare(strings.Count(a.Path, PathArrow), strings.Count(b.Path, PathArrow)), Compare(a, b))
		})
		out = append(append(out, i.Cause), i.Symptoms...)
	}
	return out
}

// SymptomLine describes a symptom, with its path if that leads through other services.
func SymptomLine(a client.Alert) string {
	if strings.Contains(a.Path, PathArrow) {
		return a.Summary + " (" + a.Path + ")"
	}
	return a.Summary
}
