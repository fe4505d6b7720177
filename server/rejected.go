package server

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/enroll"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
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

	replies := a.m.agents.Load().AskFleet(ctx, rpc.FleetRequest{Rejected: true})
	hosts := replies.RejectedHosts()
	for i, host := range hosts {
		subject := host.Address
		if i > 0 && hosts[i-1].Node == host.Node && hosts[i-1].Address == host.Address {
			subject += "/clone" // the two machines need different alert IDs
		}

		findings.Add(rejectionAlert(a.m.state.Snapshot(), host, now), subject)
	}

	refused := replies.RefusedJoins()
	for _, token := range slices.Sorted(maps.Keys(refused)) {
		findings = append(findings, refusedJoinAlert(refused[token]))
	}

	return findings
}

// refusedJoinAlert returns one alert for all hosts that share a token, because an autoscaling group keeps replacing them. It names only
// the first host, whose readers may not be allowed to see the others.
func refusedJoinAlert(hosts []enroll.Refusal) client.Alert {
	first := hosts[0]

	who := fmt.Sprintf("host %s at %s", first.Name, first.Address)

	alert := client.Alert{
		ID:       diagnosis.CodeJoinRejected + "/" + first.Token,
		Code:     diagnosis.CodeJoinRejected,
		Severity: client.FactWarn,
		Node:     first.Node,
		Since:    first.Since,
		Summary:  fmt.Sprintf("%s could not join with token %s", who, first.Token),
		Remedy:   "if the host is yours, give it a new join token and start its agent again; the agent's log has the details",
	}

	switch first.Reason {
	case meshpb.ReasonTooOld:
		alert.Summary = who + " could not join"
		alert.Cause = "its agent runs version " + first.Version + ", which is too old"
		alert.Remedy = "install " + catalog.MinVersion + " or later on the host and in its machine image; its token or join rule is still valid"
	case meshpb.ReasonTokenUsed:
		alert.Cause = "the token has no uses left"
	case meshpb.ReasonTokenExpired:
		alert.Cause = "the token has expired"
	case meshpb.ReasonTokenUnknown:
		alert.Cause = "the token was revoked"
	case meshpb.ReasonTokenNode:
		alert.Cause = "the token is for a different node name"
	default:
		alert.Cause = "the servers rejected it with " + string(first.Reason)
		alert.Remedy = "if the host is yours, follow the instructions in its agent's log"
	}

	if len(hosts) > 1 {
		alert.Cause += fmt.Sprintf("; at least %d hosts are affected", len(hosts))
	}

	return alert
}

func rejectionAlert(snapshot *state.Snapshot, host rpc.RejectedHost, now time.Time) client.Alert {
	alert := client.Alert{
		Code:     diagnosis.CodeHostRejected,
		Severity: client.FactWarn,
		Node:     host.Node,
		Since:    host.Since,
		Summary:  fmt.Sprintf("the servers reject the host at %s, which connects as node %s", host.Address, host.Node),
		Remedy:   "stop that host's agent and proxy",
	}

	switch host.Reason {
	case meshpb.ReasonTooOld:
		alert.Severity = client.FactFail
		alert.Cause = fmt.Sprintf("its agent runs version %s, which is too old, so it gets no updates or certificates; %s", host.Version, describeExpiry(host))
		alert.Remedy = catalog.UpgradeAdvice
		return alert
	case meshpb.ReasonNodeRevoked:
		alert.Cause = "it was revoked, but is still running"
		return alert
	case meshpb.ReasonNodeCloned:
		alert.Cause = fmt.Sprintf(
			"the node belongs to the host at %s, which is disconnected but may still be serving, and one of the two is a clone",
			state.HolderOf(snapshot, host.Node).Address())
		alert.Remedy = explain.CloneRemedy(host.Node)
		return alert
	case meshpb.ReasonNodeReplaced:
		alert.Cause = "another host has joined under that name"
	default:
		alert.Cause = "the node was deleted"
		// This isn't the alert's command, because a revocation would make a mistaken prune permanent.
		alert.Remedy = "to keep the host, undo the prune or give it a new join token; otherwise, stop its agent and proxy, or run " +
			shell.Command("meshctl ca revoke node %s", host.Node)
	}

	alert.Cause += ", so its proxy gets no updates"

	if now.Sub(host.Since) > decommissionTime {
		alert.Severity = client.FactFail
	}

	return alert
}

// describeExpiry says when a host that can't renew its certificates stops working.
func describeExpiry(host rpc.RejectedHost) string {
	services := "the expiry of its service certificates is unknown"
	if !host.ServicesExpire.IsZero() {
		services = "its first service certificate is valid until " + host.ServicesExpire.UTC().Format(time.RFC3339) + " at the latest"
	}

	return services + ", and its node certificate is valid until " + host.NodeExpires.UTC().Format(time.RFC3339)
}

// ofRefusedServers reports the servers that are too old to join. Members are reported by ofServers.
func (a *alerts) ofRefusedServers() (all []client.Alert) {
	if a.m.cluster == nil || a.m.cluster.Peer() == nil {
		return nil
	}

	for _, refused := range a.m.cluster.Peer().Refused() {
		if !slices.ContainsFunc(a.m.peers(), func(member rpc.Peer) bool { return member.Name == refused.Name }) {
			all = append(all, diagnosis.OldServer(refused.Name, refused.Version)...)
		}
	}

	return all
}

// describeRejected explains why hosts haven't applied a change.
func describeRejected(hosts []rpc.RejectedHost) (lines []string) {
	for _, host := range hosts[:min(len(hosts), maxNamedRejections)] {
		var problem string

		switch host.Reason {
		case "":
			problem = "was readmitted, but hasn't reconnected yet"
		case meshpb.ReasonTooOld:
			problem = fmt.Sprintf("runs version %s, which is too old, and keeps its old configuration until it is upgraded", host.Version)
		default:
			problem = fmt.Sprintf("is rejected with %s, and keeps its old configuration until it is readmitted, stopped or revoked", host.Reason)
		}

		lines = append(lines, fmt.Sprintf("node %s: the host at %s %s", host.Node, host.Address, problem))
	}

	return lines
}
