package dataplane

import (
	"slices"
	"sync"

	"github.com/meshd/meshd/catalog"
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
