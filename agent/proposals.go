package agent

import (
	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/internal/proposal"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/internal/observation"
)

// proposeServices returns a proposal for each observed workload that has no definition.
func proposeServices(h *host, report observation.Report) []observation.Proposal {
	services := h.services.Snapshot()
	proposals := proposal.Propose(report, proposal.Host{
		Services:      services.Services,
		ExcludedPorts: capture.ExcludedPorts(h.cfg.captureInputs(h.access, services)),
		ExcludedUsers: h.cfg.Capture.ExcludeUsers,
	})

	for i, p := range proposals {
		if p.Container == "" && len(p.Ports) > 0 {
			proposals[i].Localhost = plan.LocalhostAddresses()
		}
	}

	return proposals
}
