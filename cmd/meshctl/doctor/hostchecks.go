package doctor

import (
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// localHostChecks adds the checks of this host's clock and DNS that have passed. Failures are among its problems.
func (r *report) localHostChecks(st localapi.Status) {
	r.hostChecks("", st.HostChecks, slices.Concat(st.Broken, st.Recent))

	// The agent has already confirmed these, so they needn't wait until the servers get them.
	for _, p := range st.Recent {
		if p.Code == diagnosis.CodeClock || p.Code == catalog.ProblemDNS && p.Severity == catalog.SeverityWarning {
			r.add(client.FactWarn, "%s", p.Text)
		}
	}
}

// nodeHostChecks is like localHostChecks for the connected nodes.
func (r *report) nodeHostChecks(nodes []client.Item, st client.Status) error {
	passed := map[string]client.HostChecks{}

	for _, proxy := range st.Proxies {
		if proxy.Connected && proxy.HostChecks != (client.HostChecks{}) {
			passed[proxy.Node] = proxy.HostChecks
		}
	}

	for _, item := range nodes {
		var node client.NodeStatus
		if err := json.Unmarshal(item.Status, &node); err != nil {
			return err
		}

		if node.State == "connected" {
			r.hostChecks("node "+item.Name+": ", passed[item.Name], node.Problems)
		}
	}

	return nil
}

// hostChecks adds the checks that a host has passed. Every host needs a correct clock, but not every host uses DNS.
func (r *report) hostChecks(prefix string, passed client.HostChecks, problems []catalog.Problem) {
	// A warning can outlast its cause by a moment. Don't contradict it.
	warns := func(code catalog.ProblemCode, kinds ...catalog.ProblemKind) bool {
		return slices.ContainsFunc(problems, func(p catalog.Problem) bool {
			return p.Code == code && (len(kinds) == 0 || slices.Contains(kinds, p.Kind))
		})
	}

	switch {
	case warns(diagnosis.CodeClock):
	case passed.Clock:
		r.add(client.FactOK, "%sthe clock is within a minute of the server's", prefix)
	default:
		r.addUnobserved(client.FactOK, "%sthe clock has not been compared with a server's", prefix)
	}

	if passed.MeshNames && !warns(catalog.ProblemDNS, "host-resolver") {
		r.add(client.FactOK, "%sapplications can resolve mesh names", prefix)
	}

	if passed.DNSForwarding && !warns(catalog.ProblemDNS, "forwarding", "server-failed") {
		r.add(client.FactOK, "%sthe agent can forward DNS queries", prefix)
	}
}

// serverClocks adds whether the servers' clocks agree. diagnosis.Servers reports those that don't.
func (r *report) serverClocks(members []client.Member) {
	unconfirmed := slices.ContainsFunc(members, func(m client.Member) bool { return !m.ClockOK })
	if len(members) > 1 && !unconfirmed {
		r.add(client.FactOK, "the servers' clocks are within a minute of their median")
	}
}
