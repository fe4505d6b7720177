package adopt

import (
	"context"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// Callers at localhost enter the mesh only when their port closes. Their intentions are proposed along with the others, but closing
// doesn't wait for their direct connections, because it doesn't cut them. See agent/internal/stages/DESIGN.md.

// closingCaptures reports whether a call at localhost will need an intention once the service is closed.
func (s *step) closingCaptures(m *mesh, call client.DirectCall) bool {
	closed := s.after
	closed.Stage = catalog.StageClosed

	return directcall.CapturesLocalhost(call, m.Workloads, closed)
}

// reportLocalhost names the callers of a closed service that still have direct connections at localhost.
func (r *runner) reportLocalhost(ctx context.Context, service catalog.Name) error {
	if r.to != catalog.StageClosed || r.mesh.stage(service) != catalog.StageClosed {
		return nil
	}

	open, err := r.listOpenAtLocalhost(ctx, service)
	if err != nil || len(open) == 0 {
		return err
	}

	r.out.openConnections(open)
	r.out.line("   They keep working while an intention allows them. New connections already use the mesh.")

	return nil
}

func (r *runner) listOpenAtLocalhost(ctx context.Context, service catalog.Name) ([]plannedCall, error) {
	adoption := r.mesh.adoptions[service].value

	var open []plannedCall

	for _, call := range r.mesh.callsTo(service) {
		if call.Open == 0 || !call.Source.Captured || !directcall.CapturesLocalhost(call, r.mesh.Workloads, adoption) {
			continue
		}

		verdict, err := r.verdict(ctx, call.Source.Service, service, call.Port)
		if err != nil {
			return nil, err
		}

		// The host has already cut the other callers' connections, although an idle one may not have noticed.
		if verdict == directcall.Allowed || verdict == directcall.Observed {
			open = append(open, plannedCall{DirectCall: call})
		}
	}

	return open, nil
}
