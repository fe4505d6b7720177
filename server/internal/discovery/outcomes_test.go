package discovery_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/internal/discovery"
)

func TestOnlyWorkingCallersAreListed(t *testing.T) {
	const (
		older     = observation.Outcome("")
		connected = observation.Connected
		failed    = observation.Failed
		probed    = observation.Probed
		scanned   = observation.Scanned
	)

	closePort := func(m *mesh) { m.data.Instances[0].Ports[0].Closed = true }
	loginSession := func(m *mesh) { m.app.Outbound[0].Owner = observation.Owner{Unit: "session.scope"} }
	outsider := func(m *mesh) { m.app.Outbound, m.data.Inbound[0].Source = nil, netip.MustParseAddr("192.0.2.1") }

	for _, row := range []struct {
		name                string
		caller, destination observation.Outcome
		change              func(*mesh)
		want                string
	}{
		{"working", connected, connected, nil, "web@app connected=true"},
		{"firewalled", failed, failed, nil, "web@app failed"},
		{"firewalled by an older destination", failed, older, nil, "web@app failed"},
		{"firewalled next to a working caller", failed, connected, nil, "@app connected=true; web@app failed"},
		{"refused by a closed port", failed, failed, closePort, "web@app connected=false"},
		{"refused before the port reopened", failed, failed, func(m *mesh) { m.data.Inbound[0].Refused = 10 }, "web@app failed"},
		{"older hosts", older, older, nil, "web@app connected=false"},
		{"older working caller", older, connected, nil, "web@app connected=true"},
		{"older firewalled caller", older, failed, nil, "web@app failed"},
		{"older caller that may have worked", older, failed, func(m *mesh) { m.data.Inbound[0].Connections = 3 }, "web@app connected=false"},
		{"unknown outcome", "new", "new", nil, "web@app connected=false"},
		{"service that waits for the port", probed, probed, nil, "web@app connected=true"},
		{"probe from a login session", probed, probed, loginSession, "@app scan"},
		{"probe from outside", probed, probed, outsider, "@ scan"},
		{"scan by a service", scanned, scanned, nil, "web@app scan"},
		{"scan of a closed port", scanned, scanned, closePort, "web@app scan"},
	} {
		t.Run(row.name, func(t *testing.T) {
			m := newMesh()
			m.app.Outbound[0].Outcome = row.caller
			m.data.Inbound[0].Outcome = row.destination
			if row.change != nil {
				row.change(m)
			}

			view := discovery.Build(m.input(t)).View(admin)

			var got []string
			for _, call := range view.Calls {
				got = append(got, fmt.Sprintf("%s@%s connected=%t", call.Source.Service.Name, call.Source.Node, call.Connected))
			}
			for _, call := range view.Ignored {
				got = append(got, fmt.Sprintf("%s@%s %s", call.Source.Service.Name, call.Source.Node, call.Reason))
			}

			if strings.Join(got, "; ") != row.want {
				t.Errorf("got %q, want %q", got, row.want)
			}
		})
	}
}

func TestIgnoredCallsAreRedacted(t *testing.T) {
	m := newMesh()
	m.app.Outbound[0].Outcome = observation.Failed
	graph := discovery.Build(m.input(t))

	team := discovery.Reader{Node: func(string) bool { return false }, Service: func(name catalog.Name) bool { return name == db }}
	ignored := graph.View(team).Ignored
	if len(ignored) != 1 || ignored[0].Source.Service == web || ignored[0].Source.Unit != "" || ignored[0].From.IsValid() {
		t.Errorf("the destination's team sees %+v", ignored)
	}

	team.Service = func(catalog.Name) bool { return false }
	ignored = graph.View(team).Ignored
	if len(ignored) != 0 {
		t.Errorf("a reader without access sees %+v", ignored)
	}
}

func TestSummariesAreUnknownOnlyIfTheyMayHideACaller(t *testing.T) {
	sameAsDB := observation.Summary{Scope: observation.Nearby, Port: 3306}
	publicDB := func(source string) func(*mesh) {
		return func(m *mesh) {
			m.data.Inbound[0].Source, _ = netip.ParseAddr(source) // zero for a total
			m.data.Inbound[0].Destination = netip.MustParseAddrPort("198.51.100.2:3306")
		}
	}

	for _, row := range []struct {
		name    string
		summary observation.Summary
		change  func(*mesh)
		want    string
	}{
		{"the internet", observation.Summary{Scope: observation.Public}, nil, ""},
		{"another private network", observation.Summary{Scope: observation.Private, Port: 3306}, nil, ""},
		{"another port", observation.Summary{Scope: observation.Nearby, Port: 443}, nil, ""},
		{"the service's network and port", sameAsDB, nil, discovery.Overflow},
		{"all ports", observation.Summary{Scope: observation.Nearby}, nil, discovery.Overflow},
		{"the service saw nothing from the host", sameAsDB, func(m *mesh) { m.data.Inbound[0].Source = netip.MustParseAddr("10.0.0.9") }, ""},
		{"through NAT", observation.Summary{Scope: observation.Public}, publicDB("203.0.113.1"), discovery.Overflow},
		{"among unlisted sources", observation.Summary{Scope: observation.Public}, publicDB(""), discovery.Overflow},
		{"a service on the same host", observation.Summary{Scope: observation.Nearby, Port: 80}, func(m *mesh) {
			m.app.Instances[0].Ports = []observation.Port{{Port: 80}}
		}, discovery.Overflow},
		{"other losses too", observation.Summary{Scope: observation.Public}, func(m *mesh) { m.app.OnlySummarized = false }, discovery.Overflow},
		{"an invalid record too", observation.Summary{Scope: observation.Public}, func(m *mesh) {
			m.app.Outbound = append(m.app.Outbound, observation.Outbound{})
		}, discovery.Overflow},
	} {
		t.Run(row.name, func(t *testing.T) {
			m := newMesh()
			m.app.Overflowed, m.app.OnlySummarized = true, true
			m.app.Summaries = []observation.Summary{row.summary}
			if row.change != nil {
				row.change(m)
			}

			got := discovery.Build(m.input(t)).View(admin).Hosts[0]
			if got.Unknown != row.want {
				t.Errorf("got %+v, want unknown to be %q", got, row.want)
			}
		})
	}
}

func TestEarlierSummaryShortensTheObservation(t *testing.T) {
	m := newMesh()
	m.app.Observed = 24 * time.Hour
	m.app.Summaries = []observation.Summary{{Scope: observation.Nearby, Port: 3306, Idle: time.Hour}, {Scope: observation.Public}}

	got := discovery.Build(m.input(t)).View(admin).Hosts[0]
	if got.Unknown != "" || got.Observed.Std() != time.Hour {
		t.Errorf("got %+v, want a known host that has observed for an hour", got)
	}
}
