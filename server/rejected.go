package server

import (
	"context"
	"fmt"
	"time"

	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
)

const (
	// decommissionTime is how long a rejected host is only a warning. Scaling in often deletes a node shortly before its machine stops.
	decommissionTime = 5 * time.Minute
	// maxNamedRejections limits the rejected hosts that a propagation result names for each service.
	maxNamedRejections = 5
)

// ofRejected reports the hosts that any server rejects. Any reader of the node name sees them, so they don't name the host's services.
func (a *alerts) ofRejected(ctx context.Context, now time.Time) []client.Alert {
	var findings diagnosis.Findings

	for _, host := range a.m.agents.Load().AskFleet(ctx, rpc.FleetRequest{Rejected: true}).RejectedHosts() {
		findings.Add(rejectionAlert(host, now), host.Address)
	}

	return findings
}

func rejectionAlert(host rpc.RejectedHost, now time.Time) client.Alert {
	alert := client.Alert{
		Code:     diagnosis.CodeHostRejected,
		Severity: client.FactWarn,
		Node:     host.Node,
		Since:    host.Since,
		Summary:  fmt.Sprintf("the servers reject the host at %s, which connects as node %s", host.Address, host.Node),
		Remedy:   "stop that host's agent and proxy",
	}

	switch host.Reason {
	case meshpb.ReasonNodeRevoked:
		alert.Cause = "it was revoked, but is still running"
		return alert
	case meshpb.ReasonNodeCloned:
		alert.Cause = "it is a clone of the node's host"
		return alert
	case meshpb.ReasonNodeReplaced:
		alert.Cause = "another host has joined under that name"
	default:
		alert.Cause = "the node was deleted"
		// This isn't the alert's command, because a revocation would make a mistaken prune permanent.
		alert.Remedy = "to keep the host, undo the prune or give it a new join token; otherwise, stop its agent and proxy, or run " +
			shell.Command("meshctl ca revoke node %s", host.Node)
	}

	alert.Cause += ", so its proxy keeps its old intentions until its certificates expire"

	if now.Sub(host.Since) > decommissionTime {
		alert.Severity = client.FactFail
	}

	return alert
}

// describeRejected explains why hosts haven't applied a change.
func describeRejected(hosts []rpc.RejectedHost) (lines []string) {
	for _, host := range hosts[:min(len(hosts), maxNamedRejections)] {
		problem := "was readmitted, but hasn't reconnected yet"
		if host.Reason != "" {
			problem = fmt.Sprintf("is rejected with %s, and keeps its old configuration until it is readmitted, stopped or revoked", host.Reason)
		}

		lines = append(lines, fmt.Sprintf("node %s: the host at %s %s", host.Node, host.Address, problem))
	}

	return lines
}
