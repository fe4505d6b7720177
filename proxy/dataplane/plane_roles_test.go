package dataplane_test

import (
	"context"
	"net"
	"slices"
	"sync"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/roles"
	"github.com/meshd/meshd/tests/testutil/check"
)

// newStalePrimary returns a mesh in which the caller's plan has no primary, because the holder's node is stale.
func newStalePrimary(t *testing.T) *mesh {
	t.Helper()

	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	m.a.plan.Roles, m.b.plan.Roles = &proxy.HostRoles{Node: "vm-a"}, &proxy.HostRoles{Node: "vm-b"}
	m.promote(false)

	m.a.plan.Clusters = slices.Clone(m.a.plan.Clusters)
	cluster := &m.a.plan.Clusters[0]
	cluster.Traffic.Settings.DefaultSubset = "primary"
	cluster.Roles = &proxy.ClusterRoles{
		Source:   service("web"),
		Declared: traffic.Roles{{Name: "primary", Exclusive: true}},
		Candidates: []proxy.RoleCandidate{{
			RoleMember: proxy.RoleMember{
				Node: "vm-b", Instance: "api-a", Address: m.port, ServerName: m.b.plan.Inbounds[0].ServerName,
				Role: "primary", Healthy: true, Stale: true,
			},
			Endpoint: cluster.Endpoints[0],
			Subsets:  map[string]string{"primary": "primary"},
		}},
	}

	return m
}

func TestProbeFindsUnannouncedHolder(t *testing.T) {
	m := newStalePrimary(t)
	m.a.plan.Clusters[0].Roles.Candidates[0].Role = ""
	m.a.apply()

	check.Retry(t, "a session reaches the primary", func() error {
		conn, err := net.Dial("tcp", m.upstream)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()

		_, _ = conn.Write([]byte{1}) // the read reports a refusal
		_, err = conn.Read(make([]byte, 1))

		return err
	})
}

func TestProbeNeedsAuthenticatedClaim(t *testing.T) {
	for name, spoil := range map[string]func(*mesh){
		"another node has the address": func(m *mesh) { m.b.plan.Roles = &proxy.HostRoles{Node: "vm-c"} },
		"another service responds":     func(m *mesh) { m.a.plan.Clusters[0].Service = service("db") },
		"the caller is denied":         func(m *mesh) { m.intend(deny()) },
		"the plan has no roles":        func(m *mesh) { m.b.plan.Roles = nil },
	} {
		t.Run(name, func(t *testing.T) {
			m := newStalePrimary(t)
			spoil(m)
			m.b.apply()

			tracker := roles.Config{Log: testLog(t), Dial: new(net.Dialer).DialContext}.NewTracker()
			tracker.Update(m.a.plan, m.a.keys)

			serves := func() bool { return tracker.Resolved().Clusters[0].Endpoints[0].In("primary") }
			same(t, "the holder serves until the first probe", serves(), true)

			var running sync.WaitGroup

			t.Cleanup(running.Wait)
			running.Go(func() { tracker.Run(t.Context(), func(context.Context) {}) })
			check.Eventually(t, "the stale holder is dropped", func() bool { return !serves() })
		})
	}
}
