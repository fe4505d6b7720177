package dataplane

import (
	"cmp"
	"slices"
	"sync"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/internal/appdial"
)

// problemList merges the problems of the plane's parts into the one list that the agent gets. It is safe for concurrent use.
type problemList struct {
	publish func([]catalog.Problem) // may be nil

	mu    sync.Mutex
	parts [][]catalog.Problem
}

// newPart returns a function that replaces one part's problems.
func (l *problemList) newPart() func([]catalog.Problem) {
	l.mu.Lock()
	defer l.mu.Unlock()

	index := len(l.parts)
	l.parts = append(l.parts, nil)

	return func(problems []catalog.Problem) {
		l.mu.Lock()
		defer l.mu.Unlock()

		l.parts[index] = problems
		if l.publish != nil {
			l.publish(slices.Concat(l.parts...))
		}
	}
}

// parentProblems reports the parent proxies that reject their credentials. Only sweeps use it.
type parentProblems struct {
	publish   func([]catalog.Problem)
	published []catalog.Problem
}

// update publishes the problems if they have changed. They are warnings, because an external host can send a 407 too.
func (p *parentProblems) update(hosts *appdial.Hosts) {
	if hosts == nil {
		return
	}

	var problems []catalog.Problem

	for _, rule := range hosts.Rules {
		if rule.Parent == nil {
			continue
		}

		if text := rule.Parent.Rejection(); text != "" {
			problems = append(problems, catalog.Problem{
				Code: causes.CredentialRejected, Kind: "parent-proxy", Subject: rule.Parent.String(),
				Severity: catalog.SeverityWarning, Text: text,
			})
		}
	}

	slices.SortFunc(problems, func(a, b catalog.Problem) int { return cmp.Compare(a.Text, b.Text) })
	problems = slices.Compact(problems)

	if !slices.Equal(problems, p.published) {
		p.published = problems
		p.publish(problems)
	}
}
