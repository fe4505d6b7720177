package agent

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
)

// newDeployments returns the part that steers Nomad's deployments, or nil without a nomad block.
func newDeployments(h *host) *nomad.Deployments {
	if h.nomad == nil {
		return nil
	}
	return nomad.NewDeployments(h.nomad, nomad.Mesh{
		Log: h.log, Dir: h.dir, Admission: h.admission, Rejections: h.sidecars.Rejections,
		Available: func() bool {
			connection, _ := h.view.Connection()
			return connection != nil && h.syncer.Status().Error == "" &&
				slices.ContainsFunc(h.feed.Status(), func(p feed.ProxyStatus) bool { return p.State == feed.Active })
		},
		Failing: func(s source.Service) string {
			for _, state := range slices.Backward(h.checks.States(source.Key(s.Definition))) { // the port check is last, and explains the others
				if state.Role == "" && !state.Health.Usable() {
					output, _, _ := strings.Cut(cmp.Or(state.Output, state.Reason), "\n") // the rest is the response body
					return fmt.Sprintf("check %q of %s is critical: %s", state.Name, s.Definition.Ref().Short(), output)
				}
			}
			return ""
		},
	})
}

func deploymentProblems(d *nomad.Deployments) func() []catalog.Problem {
	if d == nil {
		return func() []catalog.Problem { return nil }
	}
	return d.Problems
}
