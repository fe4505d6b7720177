// Package diagnosis evaluates the health of servers, nodes, services and intentions, and suggests a remedy for each problem.
// meshctl check and server alerts both use it, so they always agree. It does no I/O and works only with API types.
package diagnosis

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

// Alert codes that other packages check for.
const (
	CodeClock             = "clock"
	CodeNodeStale         = "node_stale"
	CodeHostRejected      = "host_rejected"
	CodeJoinRejected      = "join_rejected"
	CodeIntention         = "intention"
	CodeIntentionExpiring = "intention_expiring"
	CodeStale             = "stale"
)

// Findings is a list of check results: alerts, and passed checks with the severity client.FactOK.
type Findings []client.Alert

// Line returns a finding as one sentence.
func Line(a client.Alert) string {
	line := a.Summary
	if a.Cause != "" {
		line += ": " + a.Cause
	}
	if next := cmp.Or(a.Remedy, a.Command); next != "" {
		line += " → " + next
	}
	return line
}

func (f *Findings) ok(format string, args ...any) {
	*f = append(*f, client.Alert{Severity: client.FactOK, Summary: fmt.Sprintf(format, args...)})
}

// Add assigns an alert its ID and adds it. which distinguishes it from other alerts with the same code and subject.
func (f *Findings) Add(a client.Alert, which ...string) {
	parts := append([]string{a.Code, a.Server, a.Node, a.Source, a.Service}, which...)
	a.ID = strings.Join(slices.DeleteFunc(parts, func(s string) bool { return s == "" }), "/")
	*f = append(*f, a)
}

// Mark returns the severity of a host's problem.
func Mark(p catalog.Problem) string {
	if p.Severity == catalog.SeverityWarning {
		return client.FactWarn
	}
	return client.FactFail
}

// Node reports whether a node is connected, and lists its own problems.
func Node(name string, n client.NodeStatus, now time.Time) (f Findings) {
	a := client.Alert{Node: name, Severity: client.FactWarn}
	switch n.State {
	case "connected":
		f.ok("node %s connected, instances: %d", name, n.Instances)
	case "stale":
		a.Code, a.Severity, a.Since = CodeNodeStale, client.FactFail, n.Since
		a.Summary = fmt.Sprintf("node %s has been unreachable since %s; its instances are used only as a last resort", name, n.Since.UTC().Format(time.RFC3339))
		a.Remedy, a.Command = "run meshctl check on the node, or check its agent log", shell.Command("meshctl check --node %s", name)
		f.Add(withExpiry(a, n))
	case "left":
		if !n.ShutDown.IsZero() && n.CertificateExpired.IsZero() {
			f.ok("node %s shut down %s ago", name, now.Sub(n.ShutDown).Round(time.Second))
			break
		}
		a.Code, a.Summary = "node_left", "node "+name+" has left or was unreachable for too long"
		a.Command = shell.Command("meshctl delete node %s", name)
		a.Remedy = "start its agent, or delete the node: " + a.Command
		f.Add(withExpiry(a, n))
	default:
		if n.Forgotten {
			f.ok("node %s has no host: its ephemeral host is gone, or its pruned host hasn't reconnected", name)
			break
		}
		a.Code, a.Summary, a.Command = "node_never_joined", "node "+name+" has never joined", shell.Command("meshctl token join --node %s", name)
		f.Add(a)
	}
	return append(f, Problems(name, n.Problems)...)
}

// withExpiry changes the cause and remedy of an alert about an absent node if its certificate has expired, because starting the host is then
// not enough.
func withExpiry(a client.Alert, n client.NodeStatus) client.Alert {
	if n.CertificateExpired.IsZero() {
		return a
	}
	a.Cause = "its node certificate expired at " + n.CertificateExpired.UTC().Format(time.RFC3339) + ", so its host must join again"
	a.Command = shell.Command("meshctl token join --node %s --replace", a.Node)
	a.Remedy = "an agent with a join rule rejoins automatically; otherwise, run " + a.Command + " and save the output in the agent's token file; " +
		"start the agent if it isn't running; if the host is gone, run " + shell.Command("meshctl delete node %s", a.Node)
	return a
}

// maxHeldNames is how many quarantined nodes are listed by name.
const maxHeldNames = 5

// HeldText returns two lines that list the quarantined nodes and the remedy.
func HeldText(held []string) string {
	if len(held) == 0 {
		return "no nodes are quarantined"
	}

	a := heldAlert(held)

	return a.Summary + ": " + a.Cause + "\n  → " + a.Remedy
}

func heldAlert(held []string) client.Alert {
	return client.Alert{
		Code: "nodes_held", Severity: client.FactFail,
		Summary: "more than half of the nodes stopped responding at the same time and are quarantined",
		Cause: fmt.Sprintf("the instances on these %d nodes stay in use until they reconnect or their callers confirm that they are down: %s",
			len(held), abbrev.List(held, maxHeldNames)),
		Remedy: "if you are sure that the quarantined nodes are down, run meshctl node release",
	}
}

// Held reports the quarantined nodes, which aren't declared lost because too many are silent.
func Held(nodes []string) (f Findings) {
	if len(nodes) > 0 {
		f.Add(heldAlert(nodes))
	}
	return f
}

// Proxies reports the proxies that rejected their plan, or whose enforced content differs from the servers'.
func Proxies(all []client.ProxyStatus) (f Findings) {
	for _, p := range all {
		if p.Refused != "" {
			f.Add(client.Alert{
				Code: "plan_refused", Severity: client.FactFail, Node: p.Node,
				Summary: fmt.Sprintf("proxy %s on node %s rejected its configuration", p.Proxy, p.Node), Cause: p.Refused,
			}, p.Proxy)
		}
		if p.Mismatch != "" {
			f.Add(client.Alert{
				Code: "out_of_sync", Severity: client.FactFail, Node: p.Node,
				Summary: fmt.Sprintf("proxy %s on node %s is out of sync with the servers", p.Proxy, p.Node), Cause: p.Mismatch,
			}, p.Proxy)
		}
	}
	return f
}

// CodeServiceChanging is the code of a finding about instances that differ from their service.
const CodeServiceChanging = "service_changing"

// Service reports whether a service has healthy instances, and then how they differ from it. Host problems are reported with their hosts,
// so a finding that only refers to them has no code.
func Service(spec catalog.Service, s client.ServiceStatus) (f Findings) {
	name, note := spec.Ref().Short(), ""
	a := client.Alert{Severity: client.FactOK, Service: spec.Ref().String()}
	var on []string
	listed := map[string]bool{}
	for _, p := range s.Problems {
		if p.Severity != catalog.SeverityWarning && !listed[p.On] {
			on, listed[p.On] = append(on, p.On), true
		}
	}
	if len(on) > 0 {
		a.Severity, note = client.FactWarn, "problems reported on "+strings.Join(on, ", ")
	}
	healthy := fmt.Sprintf("%d of %d healthy", s.Healthy, s.Instances)
	switch list := shell.Command("meshctl instances %s -o wide", name); {
	case len(spec.Ports) == 0:
		a.Summary = fmt.Sprintf(": outbound calls only; instances: %d", s.Instances)
	case s.Egress:
		a.Summary = ": outside the mesh, reached through egress rules"
	case s.RoutingProblem != "":
		a.Code, a.Severity, a.Cause = "service_empty", client.FactWarn, s.RoutingProblem
		a.Summary = " has no instances, and not all of its calls reach a healthy target"
		a.Remedy = "start the missing instances, or route those calls to a healthy service"
	case s.Routed && s.Instances > 0:
		a.Summary = ": no healthy instances of its own; its calls are routed to healthy targets in peer meshes"
	case s.Routed:
		a.Summary = ": no instances of its own; its calls are routed to healthy targets"
	case s.Instances == 0:
		a.Code, a.Severity, a.Summary = "service_empty", client.FactWarn, " has no instances"
	case s.Healthy == 0:
		a.Code, a.Severity, a.Command = "service_down", client.FactFail, list
		a.Summary, a.Cause = ": none of its instances is healthy", healthy
		if s.FailedOver {
			a.Summary += ", so its calls fail over"
		}
	case s.Healthy < s.Instances:
		a.Code, a.Severity, a.Command = "service_degraded", client.FactWarn, list
		a.Summary, a.Cause = ": not all instances are healthy", healthy
	default:
		a.Summary = ": " + healthy
		if a.Severity == client.FactOK {
			a.Summary += ", according to its hosts"
		}
	}
	a.Summary = "service " + name + a.Summary
	switch {
	case note == "":
	case a.Code == "": // only an alert must keep its summary
		a.Summary += "; " + note
	case a.Cause == "":
		a.Cause = note
	default:
		a.Cause += "; " + note
	}
	f.Add(a)
	for _, d := range s.Differences {
		a := client.Alert{Code: CodeServiceChanging, Severity: client.FactWarn, Service: a.Service, Summary: "service " + name + ": " + d.Text, Command: d.Command}
		if usual, _ := spec.Port(""); d.Unserved && d.Port == usual.Name {
			a.Severity, a.Summary, a.Cause = client.FactFail, "service "+name+": its default port is not served", d.Text
		}
		f.Add(a, d.Port)
	}
	return f
}

// Intention reports likely mistakes in an intention. An ineffective deny would otherwise go unnoticed until it is needed.
func Intention(name string, one intentions.Intention) (f Findings) {
	for i, text := range one.Warnings() {
		f.Add(client.Alert{Code: CodeIntention, Severity: client.FactWarn, Summary: "intention " + name, Cause: text}, name, fmt.Sprint(i))
	}
	return f
}
