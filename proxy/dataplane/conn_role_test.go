package dataplane_test

import (
	"io"
	"net/http"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

// promote gives api's first instance the role primary. The caller learns only the server name, like a proxy that predates roles.
func (m *mesh) promote(keepSessions bool) {
	in := m.b.plan.Inbounds[0].ForRole("primary", keepSessions)
	m.b.plan.Inbounds = append(m.b.plan.Inbounds, in)
	m.a.plan.Clusters[0].Endpoints[0].ServerName = in.ServerName
	m.b.apply()
	m.a.apply()
}

// demote undoes promote on the destination's host only, and returns how many connections that closed.
func (m *mesh) demote() int {
	m.b.plan.Inbounds = m.b.plan.Inbounds[:1:1]
	return m.b.apply().Closed
}

func TestDestinationEnforcesRole(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	member := dial(t, m.upstream)
	exchange(t, member, "by the instance's own name")
	m.promote(false)
	c := dial(t, m.upstream)
	exchange(t, c, "by role")

	same(t, "closed by the demotion", m.demote(), 1)
	wantReset(t, c)
	same(t, "counted", m.b.metric("mesh_connections_cut_total", "reason", string(dataplane.ReasonRoleLost)), 1)
	exchange(t, member, "still open")
	wantRefused(t, m.upstream) // a removed port would still accept it for a moment
}

func TestKeptSessionStaysUnderIntentions(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	m.promote(true)
	c := dial(t, m.upstream)
	exchange(t, c, "before")
	same(t, "closed by the demotion", m.demote(), 0)
	same(t, "closed by the next plan", m.b.apply().Closed, 0)
	exchange(t, c, "after")
	wantRefused(t, m.upstream)

	m.intend(deny())
	m.b.apply()
	wantReset(t, c)
}

func TestDemotedInstanceGetsNoRequest(t *testing.T) {
	for _, keepSessions := range []bool{false, true} {
		app := serveHTTP(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "written") })
		m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{app}, intention: allow()})
		m.promote(keepSessions)
		client := clientOf(t, false)
		served := func() bool {
			res, err := client.Get("http://" + m.upstream + "/")
			check.NoError(t, err)
			check.NoError(t, res.Body.Close())
			return res.StatusCode == http.StatusOK
		}
		same(t, "served by the primary", served(), true)
		m.demote()
		same(t, "served after the demotion", served(), false)
	}
}

// The destination's plan doesn't change here, as when its agent is down.
func TestCallerClosesSessionsOfSupersededHolder(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	cluster := &m.a.plan.Clusters[0]
	cluster.Traffic.Settings.DefaultSubset, cluster.Endpoints[0].Subsets = "primary", "primary"
	cluster.RoleHolders = map[string][]string{"primary": {"vm-b/api-a"}}
	m.promote(false)
	c := dial(t, m.upstream)
	exchange(t, c, "before")

	cluster.Endpoints[0].Subsets = ""
	same(t, "closed when the holder became stale", m.a.apply().Closed, 0)
	exchange(t, c, "stale")

	cluster.RoleHolders = map[string][]string{"primary": {"vm-c/api-a"}}
	same(t, "closed when the role moved", m.a.apply().Closed, 1)
	wantReset(t, c)
}

func TestCallerClosesSessionsOutsideSubsetRule(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	cluster := &m.a.plan.Clusters[0]
	cluster.Traffic.Settings.DefaultSubset, cluster.Endpoints[0].Subsets = "primary", "primary"
	cluster.NonMembers = map[string][]string{"primary": {"vm-c/api-a"}}
	m.a.apply()
	c := dial(t, m.upstream)
	exchange(t, c, "before")

	cluster.Endpoints = nil
	same(t, "closed when the instance was deregistered", m.a.apply().Closed, 0)
	exchange(t, c, "finishing")

	cluster.NonMembers = map[string][]string{"primary": {"vm-b/api-a"}}
	same(t, "closed when it returned without the tag", m.a.apply().Closed, 1)
	wantReset(t, c)
}
