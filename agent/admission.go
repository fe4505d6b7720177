package agent

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/proxy/feed"
)

// admission reports whether the mesh has accepted an instance, and whether its application could call its upstreams if it started now.
// It doesn't consider whether the upstreams are running or allow the call.
func (h *host) admission(s source.Service) source.Admission {
	d := s.Definition.WithDefaults()
	switch refusal, pending := h.syncer.Outcome(d); {
	case refusal != "":
		return source.Admission{Refused: "the servers rejected the instance: " + refusal}
	case pending:
		return source.Admission{Waiting: "no server has accepted the instance yet"}
	case !h.proxy.CanCall(d, h.view.Snapshot()):
		return source.Admission{Waiting: "the servers have not sent the service's certificate and upstreams yet"}
	case !slices.ContainsFunc(h.feed.Status(), func(p feed.ProxyStatus) bool { return p.State == feed.Active }):
		return source.Admission{Waiting: h.cfg.Proxy.program() + " is not running on this host"}
	}
	listeners := h.proxy.Listeners()
	for _, u := range d.Upstreams {
		name := plan.ListenerName(d.Ref(), u, s.Network.Name())
		at := slices.IndexFunc(listeners, func(l proxyhost.ListenerStatus) bool { return l.Name == name })
		if at < 0 {
			return source.Admission{Waiting: fmt.Sprintf("upstream %s is not in the proxy's configuration yet", u.Ref().Short())}
		}
		if l := listeners[at]; !l.Open && !l.Held {
			return source.Admission{Waiting: fmt.Sprintf("cannot listen on %s for upstream %s: %s", l.Address, u.Ref().Short(), l.Waiting)}
		}
	}
	if s.Transparent != nil {
		return h.transparent.admission(s)
	}
	return gatewayAdmission(s, h.view.Snapshot(), listeners, h.proxy.State().Problems)
}
