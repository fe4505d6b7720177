package telemetry

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/flow"
)

// answerPathTest answers a flow.Direct query whose detail is a path test.
func (svc *Service) answerPathTest(ctx context.Context, detail json.RawMessage, emit func(flow.Answer) error) error {
	var test observation.PathTest
	if err := json.Unmarshal(detail, &test); err != nil {
		return fmt.Errorf("cannot parse the path test: %w", err)
	}

	var results observation.Report
	if test.Upstream != nil {
		results.Upstreams = svc.cfg.FindUpstreams(*test.Upstream)
	} else {
		results.Paths = svc.cfg.TestPaths(ctx, test)
	}

	report, err := json.Marshal(results)
	if err != nil {
		return err
	}

	return emit(flow.Answer{Detail: report, Done: true})
}
