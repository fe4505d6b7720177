package check

import (
	"context"
	"errors"
	"fmt"
	"net/url"

	"github.com/meshd/meshd/catalog"
)

// probe runs a check once. ctx ends with the check's timeout.
type probe func(ctx context.Context, d *dialer, c catalog.Check) result

// probes returns the probe for each kind of check that the agent runs itself. A new kind needs a file with its probe and an
// entry here. TTL checks have no entry, because the application reports their status: see Group.Report.
func probes() map[catalog.CheckKind]probe {
	return map[catalog.CheckKind]probe{
		catalog.CheckHTTP:    probeHTTP,
		catalog.CheckTCP:     probeTCP,
		catalog.CheckUDP:     probeUDP,
		catalog.CheckGRPC:    probeGRPC,
		catalog.CheckCommand: probeCommand,
	}
}

// result is the outcome of one run.
type result struct {
	health catalog.Health
	output string
	// running, if not nil, is closed when a command that could not be killed exits.
	running <-chan struct{}
}

func critical(format string, args ...any) result {
	return result{health: catalog.HealthCritical, output: fmt.Sprintf(format, args...)}
}

// cause describes why a run failed. It omits the URL, which the caller adds.
func cause(ctx context.Context, c catalog.Check, err error) string {
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return "no response within " + c.Timeout.String()
	}
	if ue, ok := errors.AsType[*url.Error](err); ok {
		err = ue.Err
	}
	return err.Error()
}
