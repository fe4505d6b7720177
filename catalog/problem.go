package catalog

import (
	"cmp"
	"slices"
	"strings"
	"unicode"

	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/fair"
)

// A Problem is an error condition that an agent has detected on its host.
type Problem struct {
	// Code is the machine-readable type. Newer agents can send codes that are not listed below.
	Code ProblemCode `json:"code"`
	// Kind distinguishes the problems that share a Code.
	Kind ProblemKind `json:"kind,omitempty"`
	// Subject distinguishes the problems that share a Kind, for example by naming a file, a listener or an upstream.
	Subject string `json:"subject,omitempty"`
	// Severity is how serious the problem is. Unknown values are treated as errors.
	Severity Severity `json:"severity"`
	// Advisory means that the problem raises no alert. Commands such as check and explain still show it.
	Advisory bool `json:"advisory,omitzero"`
	// Service is the affected service as "namespace/name", or empty if the whole host is affected.
	Service string `json:"service,omitempty"`
	// Node is the other node involved, if any.
	Node string `json:"node,omitempty"`
	// Instance is the instance of Service on Node that this host has ejected, if any. Reason is the cause:
	// "connect-failed", "consecutive-failures" or "success-rate".
	Instance string `json:"instance,omitempty"`
	Reason   string `json:"reason,omitempty"`
	// Peer is the peer mesh that a mesh gateway cannot connect to. Port is the port that it cannot open.
	Peer string `json:"peer,omitempty"`
	Port uint16 `json:"port,omitzero"`
	// Text describes the problem and its fix in one sentence, as "SUMMARY[: CAUSE][ → REMEDY]". It does not change while the problem
	// lasts, but its wording can change between releases.
	Text string `json:"text"`
}

// ProblemCode is the machine-readable type of a Problem.
type ProblemCode string

// ProblemKind is a machine-readable subtype of a ProblemCode, such as "proxy-hung". It is a DNS label. New releases can add kinds.
type ProblemKind string

// Problem codes.
const (
	ProblemProxyDown    ProblemCode = "proxy_down"    // mesh-proxy is not serving
	ProblemMeshPort     ProblemCode = "mesh_port"     // the mesh port can't be opened
	ProblemUpstreamPort ProblemCode = "upstream_port" // the local port of an upstream can't be opened
	ProblemPlan         ProblemCode = "plan"          // the proxy is not running the expected plan
	ProblemRegistration ProblemCode = "registration"  // the servers reject one or all instances
	ProblemDefinition   ProblemCode = "definition"    // a file in services.d is not in effect as written
	ProblemCertificate  ProblemCode = "certificate"   // a certificate is missing or is not being renewed
	ProblemDNS          ProblemCode = "dns"           // mesh names don't resolve
	ProblemDisk         ProblemCode = "disk"          // the agent can't save its state
	ProblemUnreachable  ProblemCode = "unreachable"   // this host can't connect to remote instances
	ProblemEjected      ProblemCode = "ejected"       // an instance fails far more of this host's requests than others do
	ProblemTelemetry    ProblemCode = "telemetry"     // spans or metrics are lost
	ProblemDeployment   ProblemCode = "deployment"    // a Nomad deployment is paused or has failed, or the agent can't stop one
	ProblemDatacenter   ProblemCode = "datacenter"    // calls for a Consul datacenter fail, or may reach the wrong one
	ProblemDataLost     ProblemCode = "data_lost"     // data that the proxy accepted may not have been delivered
	ProblemClone        ProblemCode = "clone"         // another host has the same identity; found by the servers

	ProblemCertificateFiles ProblemCode = "certificate_files" // the files can't be written, or the reload command fails
)

// Severity indicates how serious a Problem is.
type Severity string

// The severities.
const (
	// SeverityDown means that the service's instances on this node are unreachable, or all of the node's instances if the problem names no service.
	SeverityDown Severity = "down"
	// SeverityError means that something does not work.
	SeverityError Severity = "error"
	// SeverityWarning means that everything works, but something needs attention.
	SeverityWarning Severity = "warning"
)

// Concerns reports whether a node's problem affects its instances of service.
func (p Problem) Concerns(service Name) bool {
	return p.Service == service.String() || p.Service == "" && p.Severity == SeverityDown
}

// Ejects reports whether the problem says that its host has ejected an instance. A problem without an Instance
// covers all of the service's instances on its Node.
func (p Problem) Ejects(service Name, node, instance string) bool {
	return (p.Code == ProblemEjected || p.Code == ProblemUnreachable) &&
		p.Service == service.String() && p.Node == node && (p.Instance == "" || p.Instance == instance)
}

// Down returns the problem, if any, that keeps all instances of the service on the node from
// serving, even if their checks pass.
func (s NodeStatus) Down(service Name) (Problem, bool) {
	i := slices.IndexFunc(s.Problems, func(p Problem) bool { return p.Severity == SeverityDown && p.Concerns(service) })
	if i < 0 {
		return Problem{}, false
	}
	return s.Problems[i], true
}

// Limits of what one node may report.
const (
	maxProblems    = 16
	maxProblemText = 400
	maxProblemName = 63
	// maxProblemSubject fits any "namespace/name".
	maxProblemSubject = 127
)

// TrimProblems sanitizes the problems that an agent reported. It drops malformed ones, sorts the rest by severity, and
// truncates the list to fit a record. Each namespace gets a fair share.
func TrimProblems(all []Problem) []Problem {
	out := make([]Problem, 0, min(len(all), maxProblems))
	for _, p := range all {
		if CheckLabel(strings.ReplaceAll(string(p.Code), "_", "-")) != nil {
			continue
		}
		if p.Node != "" && CheckLabel(p.Node) != nil {
			continue
		}
		if p.Service != "" {
			name, err := ParseName(p.Service)
			if err != nil {
				continue
			}
			p.Service = name.String()
		}
		if p.Severity != SeverityDown && p.Severity != SeverityWarning {
			p.Severity = SeverityError
		}
		if CheckLabel(string(p.Kind)) != nil {
			p.Kind, p.Subject = "", ""
		}
		p.Subject = oneLine(p.Subject, maxProblemSubject)
		p.Instance, p.Reason = oneLine(p.Instance, maxProblemName), oneLine(p.Reason, maxProblemName)
		p.Peer, p.Text = oneLine(p.Peer, maxProblemName), oneLine(p.Text, maxProblemText)
		if !slices.Contains(out, p) {
			out = append(out, p)
		}
	}
	slices.SortStableFunc(out, func(a, b Problem) int { return a.Severity.Compare(b.Severity) })
	out, _ = fair.Keep(out, maxProblems, func(p Problem) string { return fair.Namespace(p.Service) })
	return slices.Clip(out)
}

// Compare orders severities as cmp.Compare does, the worst first.
func (s Severity) Compare(o Severity) int {
	order := []Severity{SeverityDown, SeverityError, SeverityWarning}
	return cmp.Compare(slices.Index(order, s), slices.Index(order, o))
}

// oneLine returns text as valid UTF-8 without control characters, cut to limit bytes.
func oneLine(text string, limit int) string {
	text = strings.Map(func(r rune) rune {
		if unicode.IsControl(r) {
			return ' '
		}
		return r
	}, strings.ToValidUTF8(text, "\uFFFD"))
	return abbrev.Text(strings.Join(strings.Fields(text), " "), limit)
}
