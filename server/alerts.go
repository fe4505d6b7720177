package server

import (
	"context"
	"encoding/json"
	"iter"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acme"
	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/federation"
	"github.com/meshd/meshd/server/internal/capacity"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/internal/notify"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/rollout"
	"github.com/meshd/meshd/server/state"
)

// AlertsConfig is the alerts block of server.hcl.
type AlertsConfig = notify.Config

// An AlertReceiver is a webhook or an Alertmanager in an AlertsConfig.
type AlertReceiver = notify.Receiver

// alerts evaluates alerts on every server, so that they are available even without a leader. The server on duty also records and sends
// them.
type alerts struct {
	m         *member
	monitor   *alert.Monitor
	isolation *alert.Monitor // this server's alerts about a missing leader
	notifier  *notify.Notifier
	incidents *incident.Log
	handovers *incident.Handovers
	logins    *loginCredentials

	duty chan struct{}                  // held while this server is on duty
	term atomic.Pointer[lifecycle.Term] // nil unless it is
}

const (
	codeNoLeader = "no_leader"
	// defaultStartupTime is how long a first deployment may take before its alerts are sent.
	defaultStartupTime = 5 * time.Minute
)

// startupTime returns alert.Mesh.StartupTime. Operators who shorten the hold time accept more noise in order to hear sooner.
func startupTime(hold time.Duration) time.Duration {
	var defaults notify.Config
	if hold < defaults.HoldTime() {
		return 4 * hold
	}

	return defaultStartupTime
}

func newAlerts(m *member) *alerts {
	a := &alerts{m: m, notifier: notify.NewNotifier(m.config.Alerts, m.config.TrustDomain, m.log), duty: make(chan struct{}, 1)}
	a.logins = newLoginCredentials(m.config)
	teamOf := func(node string) string { return notify.TeamOf(m.state.Snapshot(), node) }
	a.incidents = incident.NewLog(filepath.Join(m.config.DataDir, "incidents.jsonl"), teamOf, m.log)
	a.handovers = incident.NewHandovers(filepath.Join(m.config.DataDir, "alert-handovers.jsonl"), m.name, m.log)

	hold := m.config.Alerts.HoldTime()
	a.isolation = alert.NewMonitor(alert.Facts(a.isolated), hold, nil)
	a.monitor = alert.NewMonitor(alert.Analyze(alert.Mesh{
		TrustDomain: m.config.TrustDomain,
		StartupTime: startupTime(hold),
		State:       func() *state.Snapshot { return m.state.Snapshot() },
		Hosts:       func() alert.Hosts { return m.agents.Load() },
		Events:      m.timeline.Matching,
		Used:        func(since time.Time) iter.Seq2[spiffe.ID, spiffe.ID] { return m.flows.Served(since) },
	}, a.inState, a.ofCapacity, a.ofServers, a.ofFleet, a.ofRejected, a.own, a.ofPeers), hold, a)
	return a
}

// load reads the incidents and handovers from disk.
func (a *alerts) load(ctx context.Context) {
	a.incidents.Journal.Load(ctx)
	a.handovers.Journal.Load(ctx)
}

func (a *alerts) inState(_ context.Context, now time.Time) []client.Alert {
	s := a.m.state.Snapshot()
	return slices.Concat(
		explain.PolicyAlerts(s, now),
		explain.ReferenceAlerts(s),
		explain.RoleAlerts(s),
		explain.ProtocolAlerts(s),
		explain.AuthorizerAlerts(s, a.m.config.TrustDomain, now),
		federation.Alerts(s, now),
		peering.Alerts(s, now),
		pki.Alerts(s, now),
		rollout.Alerts(s, now),
		acme.Alerts(s, now),
	)
}

func (a *alerts) ofServers(ctx context.Context, _ time.Time) []client.Alert {
	return diagnosis.Servers(a.m.name, a.m.Members(ctx, true))
}

func (a *alerts) ofFleet(context.Context, time.Time) []client.Alert {
	f := fleet{rpc: a.m.agents.Load()}
	return append(diagnosis.Held(f.Held()), diagnosis.Proxies(f.Proxies())...) //nolint:contextcheck // they take a second at most
}

// own returns the alerts that only this server can detect.
func (a *alerts) own(ctx context.Context, now time.Time) []client.Alert {
	all := slices.Concat(a.m.web.alerts(now), capacity.Alerts(a.m.connections.usage(a.m.name)), a.m.etcdSpaceAlerts())
	all = append(all, a.m.headroom.alerts(a.m.name, a.m.config.DataDir, a.m.state.Snapshot(), now)...)
	all = append(all, a.logins.alerts(a.m.name)...)
	if a.m.leading() {
		all = slices.Concat(all, a.notifier.Failures(ctx, now), alert.InShares(a.m.agents.Load().StrandedShares()), a.ofRefusedServers())
	}
	return all
}

// serveLocalAlerts handles the LocalAlerts RPC.
func (m *member) serveLocalAlerts(ctx context.Context, _ []byte) ([]byte, error) {
	if m.Address() == "" {
		return nil, errStarting
	}

	return json.Marshal(client.Alerts{Alerts: m.alerts.own(ctx, time.Now())})
}

// askPeers calls an RPC on the other servers, and returns the successful responses that arrive within a second, by name.
func (a *alerts) askPeers(ctx context.Context, method string) map[string][]byte {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	var mu sync.Mutex
	responses := map[string][]byte{}

	var group sync.WaitGroup
	for _, p := range a.m.peers() {
		group.Go(func() {
			if raw, err := p.Call(ctx, method, nil); err == nil {
				mu.Lock()
				defer mu.Unlock()
				responses[p.Name] = raw
			}
		})
	}
	group.Wait()

	return responses
}

// ofPeers collects the other servers' local alerts. Unresponsive servers are reported by ofServers.
func (a *alerts) ofPeers(ctx context.Context, _ time.Time) (all []client.Alert) {
	responses := a.askPeers(ctx, meshpb.Peer_LocalAlerts_FullMethodName)

	for _, name := range slices.Sorted(maps.Keys(responses)) {
		var found client.Alerts
		if json.Unmarshal(responses[name], &found) == nil {
			all = append(all, found.Alerts...)
		}
	}

	return all
}

// isolated returns this server's alerts about a missing or unreachable leader, which the leader can't send.
func (a *alerts) isolated(ctx context.Context, _ time.Time) []client.Alert {
	away := a.m.contact().Round(time.Second)
	if away <= 0 {
		return a.leaderless(ctx)
	}

	return isolationAlerts(a.m.name, away)
}

// isolationAlerts reports a server that has been without a leader or the store for some time.
func isolationAlerts(server string, away time.Duration) (f diagnosis.Findings) {
	f.Add(client.Alert{
		Code: codeNoLeader, Severity: client.FactFail, Server: server,
		Summary: "server " + server + " cannot make changes",
		Cause:   "it has not reached a leader or the store for " + catalog.Duration(away).String() + ", so other alerts may be incomplete",
		Remedy:  "check which servers are down",
	})

	return f
}

// leaderless reports an external store that serves reads while there is no leader. A full etcd grants no leases, so a restarted server can't
// become the leader.
func (a *alerts) leaderless(ctx context.Context) diagnosis.Findings {
	members := a.m.Members(ctx, false)
	self := slices.IndexFunc(members, func(m client.Member) bool { return m.Name == a.m.name && m.Store != "" })
	if self < 0 || slices.ContainsFunc(members, func(m client.Member) bool { return m.Leader }) {
		return nil
	}
	problems := a.m.broken()
	members[self].Broken, members[self].BrokenKinds = problems.Texts, problems.Kinds
	return diagnosis.Servers("", members[self:self+1])
}

// Alerts implements api.Alerts.
func (a *alerts) Alerts(ctx context.Context) []client.Alert { return a.monitor.Alerts(ctx) }

// Test implements api.Alerts.
func (a *alerts) Test(ctx context.Context, who string) []client.Delivery {
	return a.notifier.Test(ctx, who)
}
