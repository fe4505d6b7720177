package discovery_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/internal/discovery"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

var (
	web, db   = catalog.Name{Namespace: "default", Name: "web"}, catalog.Name{Namespace: "default", Name: "db"}
	appIP     = netip.MustParseAddr("10.0.0.1")
	dockerIP  = netip.MustParseAddr("172.17.0.1")
	dbAddress = netip.MustParseAddrPort("10.0.0.2:3306")
	admin     = discovery.Reader{Node: func(string) bool { return true }, Service: func(catalog.Name) bool { return true }}
)

// A mesh has web on node app, which last connected directly to db on node data an hour ago. A nil report is a silent host.
type mesh struct {
	// standby is the report of a second node that may run db, or nil.
	standby *observation.Report

	app, data *observation.Report
	// stage was set a minute ago.
	stage   catalog.Stage
	adopted catalog.AdoptedAddress
	allowed bool
	meshed  []discovery.Pair
}

func newMesh() *mesh {
	usage := observation.Usage{Connections: 10, Idle: time.Hour}

	return &mesh{
		adopted: catalog.AdoptedAddress{Address: dbAddress.String(), Node: "data"},
		app: &observation.Report{
			Discovering: true, Addresses: []netip.Addr{appIP, dockerIP},
			Instances: []observation.Instance{{Service: web, ID: "web", Captured: true}},
			Outbound: []observation.Outbound{
				{Owner: observation.Owner{Service: web, Unit: "php.service", User: "www"}, Usage: usage, Destination: dbAddress},
			},
		},
		data: &observation.Report{
			Discovering: true, Addresses: []netip.Addr{dbAddress.Addr(), dockerIP},
			Instances: []observation.Instance{{Service: db, ID: "db", Ports: []observation.Port{{Name: "sql", Port: 3306}}}},
			Listeners: []observation.Listener{
				{Owner: observation.Owner{Service: db, Unit: "maria.service"}, Address: netip.MustParseAddrPort("0.0.0.0:3306")},
			},
			Inbound: []observation.Inbound{{Usage: usage, Source: appIP, Destination: dbAddress}},
		},
	}
}

func (m *mesh) write(tx *state.Tx) error {
	node := func(name, service, address string) error {
		return errors.Join(
			state.Nodes.Put(tx, name, catalog.Node{Name: name, Services: []string{service}}),
			state.NodeStatuses.Put(tx, name, catalog.NodeStatus{Address: address}),
			state.Leases.Put(tx, name, catalog.Lease{Server: "s1", Session: "one"}),
		)
	}
	err := state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: "t.mesh", FeatureLevel: catalog.FeatureLevel})
	err = errors.Join(err, node("app", "web", "10.0.0.1:7402"), node("data", "db", "10.0.0.2:7402"))

	if m.standby != nil {
		err = errors.Join(err, node("standby", "db", "10.0.0.3:7402"))
	}
	if m.stage != "" {
		addresses := []catalog.AdoptedAddress{m.adopted}
		err = errors.Join(err, state.Adoptions.Put(tx, db, catalog.Adoption{Name: "db", Stage: m.stage, Addresses: addresses}))
	}
	if m.allowed {
		allow := intentions.Intention{Source: "web", Destination: "db", Action: "allow"}
		key, keyErr := allow.Key()
		err = errors.Join(err, keyErr, state.Intentions.Put(tx, key, allow))
	}

	return err
}

func (m *mesh) input(t *testing.T) discovery.Input {
	t.Helper()

	engine := store.NewMemory()
	st := state.New(engine, slog.New(slog.DiscardHandler))
	var running sync.WaitGroup
	running.Go(func() { _ = st.Run(t.Context()) })
	t.Cleanup(running.Wait)
	<-st.Ready()

	_, err := st.Update(t.Context(), m.write)
	check.NoError(t, err)

	if m.data != nil && len(m.data.Instances) > 0 {
		m.data.Instances[0].Stage = m.stage
	}

	responses := map[string]discovery.Response{}
	for node, report := range map[string]*observation.Report{"app": m.app, "data": m.data, "standby": m.standby} {
		if report != nil {
			decoded, unknown := discovery.Decode(encode(t, report), 2)
			responses[node] = discovery.Response{Node: node, Report: decoded, Unknown: unknown, OptedIn: report.Discovering}
		}
	}

	now := time.Now()

	return discovery.Input{
		State: st.Snapshot(), TrustDomain: "t.mesh", Now: now, Responses: responses, Meshed: m.meshed,
		WrittenAt: func(uint64) time.Time { return now.Add(-time.Minute) },
	}
}

func (m *mesh) addCapturedCall() {
	captured := m.app.Outbound[0]
	captured.Captured = true
	captured.Idle = 0
	m.app.Outbound = append(m.app.Outbound, captured)
}

func encode(tb testing.TB, value any) []byte {
	tb.Helper()

	data, err := json.Marshal(value)
	if err != nil {
		tb.Fatal(err)
	}
	return data
}

// summarize lists the calls, the unknown hosts, and the protected/direct/unknown pairs.
func summarize(view client.Discovery) string {
	var parts []string
	for i, now := range diagnosis.DirectStates(view) {
		call := view.Calls[i]
		parts = append(parts, fmt.Sprintf("%s@%s>%s %s", call.Source.Service.Name, call.Source.Node, call.Destination.Service.Name, now))
	}
	for _, host := range view.Hosts {
		if host.Unknown != "" {
			parts = append(parts, host.Node+"="+host.Unknown)
		}
	}

	return strings.Join(append(parts, fmt.Sprintf("%d/%d/%d", view.Coverage.Protected, view.Coverage.Direct, view.Coverage.Unknown)), "; ")
}

func TestCorrelation(t *testing.T) {
	const stillDirect, routed = "web@app>db direct; 0/1/0", "web@app>db routed; 1/0/0"

	for _, row := range []struct {
		name, want string
		change     func(*mesh)
	}{
		{"seen from both ends", stillDirect, func(*mesh) {}},
		{"destination has observed for longer", stillDirect, func(m *mesh) { m.data.Inbound[0].Connections = 500 }},
		{"silent caller", "@app>db direct; app=silent; 0/1/0", func(m *mesh) { m.app = nil }},
		{"silent destination", "web@app> direct; data=silent; 0/0/1", func(m *mesh) { m.data = nil }},
		{"outside clients are one pair", "@>db direct; @>db direct; web@app>db direct; 0/2/0", func(m *mesh) {
			m.data.Inbound = append(m.data.Inbound,
				observation.Inbound{Source: netip.MustParseAddr("192.0.2.1"), Destination: dbAddress}, observation.Inbound{Destination: dbAddress})
		}},
		{"newer connection that the caller omits", "@app>db direct; web@app>db routed; 1/1/0", func(m *mesh) {
			m.stage, m.data.Inbound[0].Idle = catalog.StageEnforced, 0
		}},
		{"open connection that the caller omits", "@app>db direct; web@app>db routed; 1/1/0", func(m *mesh) {
			m.stage, m.data.Inbound[0].Open = catalog.StageEnforced, 1
		}},
		{"routed without an intention", stillDirect, func(m *mesh) { m.stage = catalog.StageRouted }},
		{"routed job that hasn't run yet", routed, func(m *mesh) { m.stage, m.allowed = catalog.StageRouted, true }},
		{"routed with an old pool", stillDirect, func(m *mesh) { m.stage, m.app.Outbound[0].Open = catalog.StageEnforced, 1 }},
		{"capture has no effect", stillDirect, func(m *mesh) { m.stage, m.app.Outbound[0].Idle = catalog.StageEnforced, time.Second }},
		{"capture took effect late", routed, func(m *mesh) {
			m.stage, m.app.Outbound[0].Idle = catalog.StageEnforced, time.Second
			m.addCapturedCall()
		}},
		{"capture is off", stillDirect, func(m *mesh) { m.stage, m.app.Instances[0].Captured = catalog.StageEnforced, false }},
		{"stage reversed", stillDirect, func(m *mesh) {
			m.stage = catalog.StageSeen
			m.addCapturedCall()
		}},
		{"only refused", "web@app>db refused; 0/0/0", func(m *mesh) { m.data.Inbound[0].Refused = 10 }},
		{"closed since", "web@app>db refused; 0/0/0", func(m *mesh) { m.data.Instances[0].Ports[0].Closed = true }},
		{"closed port admits local root", "web@app>db refused; @data>db direct; 0/1/0", func(m *mesh) {
			m.data.Instances[0].Ports[0].Closed = true
			m.data.Outbound = []observation.Outbound{{Owner: observation.Owner{User: "root"}, Destination: dbAddress}}
		}},
		{"both through and outside the mesh", stillDirect, func(m *mesh) { m.meshed = []discovery.Pair{{Source: web, Destination: db}} }},
		{"overflow is not protected", "web@app>db routed; app=overflow; 0/0/1", func(m *mesh) {
			m.stage, m.app.Overflowed = catalog.StageEnforced, true
		}},
		{"unobserved port without callers", "data=disabled; 0/0/1", func(m *mesh) {
			m.app.Outbound, m.data.Inbound, m.data.Discovering = nil, nil, false
		}},
		{"service that the host may not run", "@app>db direct; 0/1/0", func(m *mesh) {
			m.app.Instances[0].Service, m.app.Outbound[0].Service = db, db
		}},
		{"another node's address", "web@app> direct; @app>db direct; app=conflict; 0/1/1", func(m *mesh) {
			m.app.Addresses = append(m.app.Addresses, dbAddress.Addr())
		}},
		{"proposals", "php@app>maria direct; 0/1/0", func(m *mesh) {
			m.app.Instances, m.data.Instances = nil, nil
			m.app.Proposals = []observation.Proposal{{Name: "php", Owner: observation.Owner{Unit: "php.service", User: "root"}}}
			m.data.Proposals = []observation.Proposal{{Name: "maria", Owner: observation.Owner{Unit: "maria.service"}, Ports: []uint16{3306}}}
		}},
		{"loopback", "web@app>db direct; @data>db direct; 0/2/0", func(m *mesh) {
			m.data.Outbound = []observation.Outbound{
				{Destination: netip.MustParseAddrPort("127.0.0.1:3306")}, {Destination: netip.MustParseAddrPort("127.0.0.1:9000")},
			}
		}},
	} {
		t.Run(row.name, func(t *testing.T) {
			m := newMesh()
			row.change(m)

			sorted := func(summary string) []string { return slices.Sorted(strings.SplitSeq(summary, "; ")) }
			diff := cmp.Diff(sorted(row.want), sorted(summarize(discovery.Build(m.input(t)).View(admin))))
			if diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}

func TestPortAddressesOmitPrivateBridges(t *testing.T) {
	m := newMesh()
	m.app.Addresses = []netip.Addr{appIP}

	got := discovery.Build(m.input(t)).View(admin).Workloads[1].Ports[0].Addresses
	if !slices.Equal(got, []netip.AddrPort{dbAddress}) {
		t.Errorf("got %v, want only %v", got, dbAddress)
	}
}

func TestHiddenCallersStillCount(t *testing.T) {
	m := newMesh()
	m.app.Overflowed = true
	m.app.Outbound[0].ReplacedBy = "web-job.service"
	m.data.Instances[0].Users = []observation.UnitUser{{Name: "maria"}}
	graph := discovery.Build(m.input(t))
	team := discovery.Reader{Node: func(string) bool { return false }, Service: func(name catalog.Name) bool { return name == db }}

	view := graph.View(team)
	if summarize(view) != "@>db direct; =overflow; 0/1/0" {
		t.Errorf("the team sees %s", summarize(view))
	}
	for _, secret := range []string{"web", "app", "php", "www", "maria", appIP.String()} {
		if strings.Contains(string(encode(t, view)), secret) {
			t.Errorf("the team sees %q in %s", secret, encode(t, view))
		}
	}

	team.Filter = web
	guessed := summarize(graph.View(team))
	if guessed != "=overflow; 0/0/0" {
		t.Errorf("filtering by the hidden caller reveals %s", guessed)
	}
}

func TestNoHostOptedIn(t *testing.T) {
	input := (&mesh{}).input(t)
	input.Query.OptedIn = true

	got := summarize(discovery.Build(input).View(admin))
	if got != "0/0/0" {
		t.Errorf("got %s, want nothing", got)
	}
}

func TestExplain(t *testing.T) {
	graph, pair := discovery.Build(newMesh().input(t)), discovery.Pair{Source: web, Destination: db}

	denied := graph.Explain(pair, "sql", client.Access{}, admin)
	if len(denied) != 1 || denied[0].Mark != client.FactFail || !strings.HasPrefix(denied[0].Text, "NOT ENFORCED: web on node app (php.service, user www)") {
		t.Errorf("denied caller: %v", denied)
	}

	team := discovery.Reader{Node: func(string) bool { return false }, Service: admin.Service}
	allowed := graph.Explain(pair, "", client.Access{Allowed: true}, team)
	if len(allowed) != 1 || allowed[0].Mark != client.FactWarn || strings.Contains(allowed[0].Text, "php") {
		t.Errorf("allowed caller, without node:read: %v", allowed)
	}

	other := graph.Explain(pair, "admin", client.Access{}, admin)
	if len(other) != 0 {
		t.Errorf("another port: %v", other)
	}
}

func TestDecodeLimits(t *testing.T) {
	inbound := func(entry string, count int) string {
		return `{"discovering":true,"inbound":[` + strings.Repeat(entry+",", count-1) + entry + "]}"
	}
	const valid = `{"destination":"10.0.0.2:80"}`

	for _, row := range []struct {
		name, data, want string
		hosts            int
	}{
		{"within the limits", inbound(valid, 4096), "", 1},
		{"too many entries", inbound(valid, 4097), discovery.Overflow, 1},
		{"more than a fair share", inbound(valid, 4096), discovery.Overflow, 5000},
		{"tiny values", inbound("{}", 500_000), discovery.Overflow, 1},
		{"malformed", "{", discovery.Failed, 1},
		{"error", `{"error":"no nftables"}`, discovery.Failed, 1},
	} {
		report, got := discovery.Decode([]byte(row.data), row.hosts)
		if got != row.want || len(report.Inbound) > 4096 {
			t.Errorf("%s: got %q with %d entries, want %q", row.name, got, len(report.Inbound), row.want)
		}
	}
}

func FuzzReport(f *testing.F) {
	f.Add(encode(f, newMesh().app))
	f.Add([]byte(`{"outbound":[{"unit":"\u001b[2J","user":"a\nb","container":"\u202e","destination":"[fe80::1%\u001b]:1"}],
		"inbound":[{"source":"fe80::1%\u001b","destination":"10.0.0.1:1"}],"proposals":[{"name":"\u001b"}],
		"instances":[{"service":"web","id":"\u001b","stage":"\u001b","ports":[{"name":"\u001b"},{"excluded":"\u001b"}]}]}`))

	f.Fuzz(func(t *testing.T, data []byte) {
		input := newMesh().input(t)
		report, unknown := discovery.Decode(data, 1)
		input.Responses["app"] = discovery.Response{Report: report, Unknown: unknown}

		text := fmt.Sprint(discovery.Build(input).View(admin))
		if strings.ContainsAny(text, "\x1b\n\u202e") {
			t.Errorf("control characters in %q", text)
		}
	})
}
