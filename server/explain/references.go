package explain

import (
	"cmp"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// CodeReference is the code of the alerts about broken references.
const CodeReference = "reference"

// RebindsOnChange reports whether any change to a resource of this kind makes its broken references
// apply to the new owner of the name. The other kinds are lists that grant access. There, an edit of one
// entry must not revive another, and removing a broken entry first does no harm.
func RebindsOnChange(kind state.Kind) bool {
	return slices.Contains([]state.Kind{state.Intentions.Kind(), state.ServicePolicies.Kind(), state.Routes.Kind(), state.Gateways.Kind()}, kind)
}

// NeedsTarget reports whether a reference can only be written while its target exists. Other references may be written
// before their target, such as a node that refers to a namespace that is created later.
func NeedsTarget(from, to state.Kind) bool {
	switch from {
	case state.Intentions.Kind(), state.Labels.Kind(), state.ServicePolicies.Kind():
		return to != state.TargetPeer
	default:
		return to == state.TargetProvider
	}
}

// BrokenReference describes a broken reference, as the rest of a sentence about its referrer, and says how to repair it.
func BrokenReference(r state.Reader, from state.Referrer, to state.Target) (problem, remedy string) {
	switch {
	case !to.Exists(r):
		return "refers to " + to.String() + ", which was deleted, so the reference allows nothing", "remove the reference"
	case RebindsOnChange(from.Kind):
		remedy = "to use the new one, change any field, or delete the " + from.Kind.Public() + " and create it again"
	default:
		remedy = "to use the new one, remove the reference, apply, and add it again"
	}
	return "refers to an earlier " + to.String() + ", which was deleted, so the reference allows nothing", remedy
}

// ReferenceAlerts returns an alert for each reference that no longer works.
func ReferenceAlerts(s *state.Snapshot) (alerts []client.Alert) {
	for from := range s.Referrers() {
		if from.Kind == state.JoinTokens.Kind() || from.Kind == state.ForgottenNodes.Kind() {
			continue // it expires by itself, and its key is not for display
		}
		for _, to := range from.Targets {
			if s.Broken(from.Path, to) || NeedsTarget(from.Kind, to.Kind) && !to.Exists(s) {
				problem, remedy := BrokenReference(s, from, to)
				alerts = append(alerts, referenceAlert(from, to.String(), problem, remedy))
			}
		}
	}
	for name, rec := range state.ServicePolicies.All(s) {
		if len(rec.Value.Remotes()) == 0 {
			continue
		}
		from, _ := state.ReferrerAt(s, state.ServicePolicies.Path(name))
		for _, f := range rec.Value.Review(state.Specs(s)).Errors {
			if field, ok := RemoteField(f); ok && !strings.Contains(rec.Value.Remotes()[field].Service, state.DeletedMark) {
				alerts = append(alerts, referenceAlert(from, field, "can't use its "+field+": "+f.Problem, "specify another service, or contact the service's owner"))
			}
		}
	}
	return alerts
}

// RemoteField returns "ext_authz" or "rate_limit_service" if a finding concerns the service named in that block.
func RemoteField(f *catalog.FieldError) (string, bool) {
	field, part, _ := strings.Cut(f.Field, ".")
	return field, (field == "ext_authz" || field == "rate_limit_service") && (part == "service" || part == "port")
}

func referenceAlert(from state.Referrer, to, problem, remedy string) client.Alert {
	a := client.Alert{Code: CodeReference, Severity: client.FactWarn, Summary: from.String() + " " + problem, Remedy: remedy}
	a.ID = CodeReference + "/" + from.Path + "/" + strings.ReplaceAll(to, " ", "/")
	if from.Scope.Namespace != "" {
		a.Service = from.Scope.String()
	}
	return a
}

// AlertReferrer returns the kind and the scope of the resource that an alert of ReferenceAlerts is about.
func AlertReferrer(a client.Alert) state.Referrer {
	kind, rest, _ := strings.Cut(strings.TrimPrefix(a.ID, CodeReference+"/"), "/")
	first, _, _ := strings.Cut(rest, "/")
	namespace, name, _ := strings.Cut(a.Service, "/")
	return state.Referrer{Kind: state.Kind(kind), Scope: catalog.Name{Namespace: namespace, Name: cmp.Or(name, first)}}
}
