package agent

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
)

// gatewayAdmission is the part of admission that applies to Nomad's gateway jobs.
func gatewayAdmission(s source.Service, seen *view.Snapshot, listeners []proxyhost.ListenerStatus, omitted []plan.Problem) source.Admission {
	if !plan.HasGatewayJobTopics(s, seen) {
		return source.Admission{Waiting: "the servers have not sent the gateway's services yet"}
	}
	for _, name := range plan.IngressListeners(s.Ingress) {
		at := slices.IndexFunc(listeners, func(l proxyhost.ListenerStatus) bool { return l.Name == name })
		if at < 0 { // the allocation that this one replaces may still have the port
			why := ""
			if i := slices.IndexFunc(omitted, func(p plan.Problem) bool { return p.Where == name }); i >= 0 {
				why = omitted[i].What
			}
			return source.Admission{Waiting: cmp.Or(why, "listener "+name+" is not in the proxy's configuration yet")}
		}
		if l := listeners[at]; !l.Open && !l.Held {
			return source.Admission{Waiting: fmt.Sprintf("cannot listen on %s: %s", l.Address, l.Waiting)}
		}
	}
	return source.Admission{Refused: plaintextLink(s, seen)}
}

// plaintextLink describes a link of a terminating gateway that asks for TLS but doesn't have it, or returns "".
func plaintextLink(s source.Service, seen *view.Snapshot) string {
	for _, link := range s.TLSLinks {
		if seen.Has(view.Intentions(link)) && !plan.OriginatesTLS(link, seen) {
			return fmt.Sprintf("terminating.service.ca_file: the mesh may call %[1]s in plaintext: "+
				"add tls_origination to the service_policy of %[1]s, and allow this node to run %[1]s", link.Short())
		}
	}
	return ""
}

// linkProblems reports the terminating gateways whose links have lost their TLS settings.
func linkProblems(services []source.Service, seen *view.Snapshot) []catalog.Problem {
	var all problems.List
	for _, s := range services {
		if text := plaintextLink(s, seen); text != "" {
			all.AddAbout(s.Origin, catalog.ProblemDefinition, "plaintext-link", catalog.SeverityError, s.Definition.Ref().String(),
				"%s: %s", s.Origin, text)
		}
	}
	return all
}
