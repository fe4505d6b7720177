package agent_test

import (
	"slices"
	"testing"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
)

// TestStatusHasProblemsAtOnce: the host's own status does not wait until a problem has lasted.
func TestStatusHasProblemsAtOnce(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	b.write("services.d/api.hcl", "service \"api\" {\n  port = 8080\n  protect = true\n}\n")
	b.start()
	s := b.status("the instance", func(s localapi.Status) bool { return s.TrustDomain != "" && len(s.Instances) == 1 })
	if !slices.ContainsFunc(slices.Concat(s.Broken, s.Recent), func(p catalog.Problem) bool { return p.Code == catalog.ProblemCapture }) {
		t.Errorf("nothing says that api is not protected: %+v, %+v", s.Broken, s.Recent)
	}
}
