package feed

import "github.com/meshd/meshd/catalog"

// ReportProblems replaces the problems that the process reports to the agent, and takes ownership of the slice. It doesn't block, and may be
// called from any goroutine.
func (c *Client) ReportProblems(problems []catalog.Problem) {
	c.mu.Lock()
	c.problems = problems
	c.mu.Unlock()

	select {
	case c.problemsChanged <- struct{}{}:
	default:
	}
}

func (c *Client) currentProblems() []catalog.Problem {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.problems
}
