package adopt

import (
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/directcall"
)

// reviewConnectModes warns about the callers' hosts on which the proxy accepts a connection before the service has.
func (s *step) reviewConnectModes(m *mesh) {
	if s.backward() {
		return
	}

	nodes := map[observation.ConnectMode][]string{}

	for _, call := range s.calls {
		host := m.host(call.Source.Node)
		if call.after == directcall.Meshed && call.Source.Node != "" {
			mode := observation.ConnectMode(host.Connect)
			nodes[mode] = append(nodes[mode], host.Node)
		}
	}

	for mode, reason := range map[observation.ConnectMode]string{
		observation.ConnectUnprivileged: "the agent lacks CAP_NET_RAW, which accepting its services again grants",
		observation.ConnectUnavailable:  "the host cannot hold connections, and reports why as a problem",
	} {
		if len(nodes[mode]) > 0 {
			s.warnf("On %s, connect() succeeds even if %s is down, which defeats health checks and failover: %s",
				summarize(sortedSet(nodes[mode])), s.Service.Short(), reason)
		}
	}
}
