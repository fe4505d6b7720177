// Package departure names the calls that may fail when a host leaves the mesh or turns capture off. It asks only the host's agent,
// because these commands need no API token.
package departure

import (
	"context"
	"fmt"
	"net/url"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
)

// timeout limits the check, because a hung proxy must not keep an operator from backing out.
const timeout = 2 * time.Second

// A Change is how much of the mesh a host gives up.
type Change int

// The changes. Leave includes CaptureOff.
const (
	CaptureOff Change = iota
	Leave
)

// Warnings names the calls in the host's traffic history that a change may cut. get decodes the agent's response to a GET request.
func Warnings(ctx context.Context, change Change, get func(ctx context.Context, path string, into any) error) (warnings []string) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var host localapi.Status
	if err := get(ctx, "/v1/agent/status", &host); err != nil {
		return nil // the command itself handles an agent that doesn't respond
	}
	if len(host.Instances) == 0 || change == CaptureOff && host.Capture == nil {
		return nil
	}

	query := url.Values{"since": {time.Now().Add(-flow.CountsKept).Format(time.RFC3339)}}

	var history flow.Report
	if err := get(ctx, "/v1/flows?"+query.Encode(), &history); err != nil || len(history.Silent) > 0 {
		warnings = append(warnings, "could not check which calls this change cuts: the host's traffic history is unavailable")
	}

	for _, edge := range history.Flows {
		neverWorked := edge.Calls() > 0 && edge.Calls() <= edge.Denied+edge.Errors

		if reason := change.risk(host, edge); reason != "" && !neverWorked {
			source, destination := flow.Short(edge.Source, host.TrustDomain), flow.Short(edge.Destination, host.TrustDomain)
			warnings = append(warnings, fmt.Sprintf("this change may cut %s → %s: %s", source, destination, reason))
		}
	}

	slices.Sort(warnings)

	return slices.Compact(warnings)
}

// risk returns why the change may cut an edge's calls, or "". The host doesn't know which ports other hosts protect.
func (c Change) risk(host localapi.Status, edge flow.Flow) string {
	runs := func(id spiffe.ID) bool {
		return slices.ContainsFunc(host.Instances, func(instance localapi.Instance) bool { return instance.Identity == id })
	}
	isSource := func(caller capture.Caller) bool { return caller.Service == flow.Service(edge.Source) }

	switch {
	case runs(edge.Source) && host.Capture != nil && slices.ContainsFunc(host.Capture.Callers, isSource):
		return "without capture, calls to a protected port or a virtual address fail"
	case c == Leave && runs(edge.Source):
		return "this host's upstreams stop working"
	case c == Leave && runs(edge.Destination):
		return "calls fail unless another node has a healthy instance"
	default:
		return ""
	}
}
