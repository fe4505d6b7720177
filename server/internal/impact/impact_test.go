package impact_test

import (
	"context"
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

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/impact"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/timeline"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestEveryKindIsReviewed(t *testing.T) {
	harmless := map[client.Kind]string{
		client.KindSet:      "it only groups resources, and the members that it prunes are analyzed",
		client.KindPolicy:   "it governs API tokens, which proxies and agents don't use",
		client.KindRole:     "it only groups access policies",
		client.KindJoinRule: "it governs future joins and logins; a host that has joined has its own node record",
	}

	for _, kind := range client.Kinds() {
		if _, listed := harmless[kind]; listed == impact.Analyzes(kind) {
			t.Errorf("kind %s needs either an analyzer in kinds.go, or a reason here why it can't affect calls", kind)
		}
	}
}

const trustDomain = "mesh.test"

var admin = acl.Identity{Subject: acl.Local}

// A mesh is a real state and traffic history, with a stand-in for the hosts' reports.
type mesh struct {
	t         *testing.T
	state     *state.State
	resources *resource.Registry

	who       acl.Identity
	calls     tally.Table
	direct    client.Discovery
	hostsErr  error
	questions int
}

func name(text string) catalog.Name { return check.Must(catalog.ParseName(text)) }

func identity(text string) spiffe.ID {
	return spiffe.Service(trustDomain, name(text).Namespace, name(text).Name)
}

// newMesh returns a mesh in which web on node a calls api and db on node b.
func newMesh(t *testing.T) *mesh {
	t.Helper()

	log, engine := slog.New(slog.DiscardHandler), store.NewMemory()
	m := &mesh{t: t, state: state.New(engine, log), who: admin, calls: tally.Table{}}

	var running sync.WaitGroup
	running.Go(func() { _ = m.state.Run(t.Context()) })
	t.Cleanup(func() { running.Wait(); _ = engine.Close() })
	<-m.state.Ready()

	m.resources = resource.NewRegistry(resource.Config{State: m.state, TrustDomain: trustDomain, Timeline: timeline.New("", log), Now: time.Now})
	m.write(
		`namespace {"name": "default"}`, `namespace {"name": "shop"}`,
		`node {"name": "a", "services": ["*"]}`, `node {"name": "b", "services": ["api", "db"]}`,
		`service {"name": "api", "ports": [{"name": "default", "protocol": "http"}]}`,
		`service {"name": "db", "ports": [{"name": "default", "protocol": "tcp"}]}`,
		`intention {"source": "web", "destination": "api", "action": "allow"}`,
		`intention {"source": "web", "destination": "db", "action": "allow"}`,
	)
	m.run("web", "a", "")
	m.run("api", "b", catalog.ProtocolHTTP)
	m.run("db", "b", catalog.ProtocolTCP)
	m.request(identity("web"), "api", "/secret")

	session := flow.Call{Source: identity("web"), Destination: identity("db"), Port: "default"}
	for _, side := range []tally.Side{tally.Sent, tally.Received} {
		m.calls.Add(&tally.Key{Call: session, Side: side}, &tally.Value{TCP: flow.TCPCounts{Open: 3}, Last: time.Now().Unix()})
	}

	return m
}

// run starts a healthy instance. meta holds keys and their values.
func (m *mesh) run(service, node string, protocol catalog.Protocol, meta ...string) {
	instance := catalog.Instance{Service: service, ID: service, Node: node, Meta: map[string]string{"version": "v1"}}
	for pair := range slices.Chunk(meta, 2) {
		instance.Meta[pair[0]] = pair[1]
	}
	if protocol != "" {
		instance.Ports = []catalog.InstancePort{{Name: "default", Port: 80, Protocol: protocol, Default: true}}
	}

	_, err := m.state.Update(m.t.Context(), func(tx *state.Tx) error {
		return errors.Join(
			state.Leases.Put(tx, node, catalog.Lease{Server: "s1"}),
			state.Instances.Put(tx, instance.Key(), instance),
			state.InstanceStatuses.Put(tx, instance.Key(), catalog.InstanceStatus{Health: catalog.HealthPassing}),
		)
	})
	check.NoError(m.t, err)
}

func (m *mesh) request(source spiffe.ID, destination, path string) {
	m.record(flow.Call{Source: source, Destination: identity(destination), Port: "default", Method: "GET", Path: path})
}

func (m *mesh) record(call flow.Call) {
	now := time.Now().Unix()

	m.calls.Add(&tally.Key{Call: call, Side: tally.Received, Decision: flow.Passed}, &tally.Value{First: now, Last: now})
}

// transact applies steps of the form "KIND SPEC" or "delete KIND PART...".
func (m *mesh) transact(options resource.Options, steps []string) {
	m.t.Helper()

	_, err := m.resources.Transact(m.t.Context(), resource.Caller{Who: admin}, options, func(t *resource.Transaction) error {
		for _, step := range steps {
			var err error

			if kind, spec, _ := strings.Cut(step, " "); kind == "delete" {
				words := strings.Fields(spec)
				err = t.DeleteAll(client.DeleteRequest{Resources: []client.Ref{{Kind: client.Kind(words[0]), Parts: words[1:]}}})
			} else if r, decodeErr := m.resources.Collection(client.Kind(kind)).Decode([]byte(spec)); decodeErr != nil {
				err = decodeErr
			} else {
				err = t.Put(r, resource.Precondition{})
			}

			if err != nil {
				return fmt.Errorf("%s: %w", step, err)
			}
		}

		return nil
	})
	check.NoError(m.t, err)
}

func (m *mesh) write(steps ...string) { m.t.Helper(); m.transact(resource.Options{}, steps) }

func (m *mesh) effect(steps ...string) client.Effect {
	m.t.Helper()

	var draft state.Draft
	m.transact(resource.Options{DryRun: true, Drafted: func(d state.Draft) { draft = d }}, steps)

	return m.analyze(draft)
}

func (m *mesh) analyze(draft state.Draft) client.Effect {
	request := impact.Request{
		Draft: draft, TrustDomain: trustDomain, Now: time.Now(), Who: m.who, HostWait: check.Timeout,
		Discover: func(context.Context) (client.Discovery, error) { return m.direct, nil },
		Flows:    flowhistory.New(flowhistory.Config{State: m.state, TrustDomain: trustDomain, Recall: m.recall}),
	}

	return impact.Analyze(m.t.Context(), request)
}

func (m *mesh) recall(context.Context, tally.Question) (query.Recalled, error) {
	m.questions++

	got := query.Recalled{Table: tally.Table{}, Answered: map[string]tally.Remark{"a": {}, "b": {}, "c": {}}}
	for key, value := range m.calls {
		got.Table.Add(&key, value)
	}

	return got, m.hostsErr
}

// want checks that an effect has one sentence for each pattern, in order. A * in a pattern matches any text.
func want(t *testing.T, effect client.Effect, patterns ...string) {
	t.Helper()

	matches := func(sentence, pattern string) bool {
		for part := range strings.SplitSeq(pattern, "*") {
			var found bool
			if _, sentence, found = strings.Cut(sentence, part); !found {
				return false
			}
		}
		return true
	}

	if got := append(effect.Warnings(), effect.Gains()...); !slices.EqualFunc(got, patterns, matches) {
		t.Errorf("got %q, want %q", got, patterns)
	}
}

const (
	deleteDB   = "delete intention default db default web"
	subsets    = `service_policy {"name": "api", "subsets": {"v1": {"version": "v1"}, "v2": {"version": "v2"}}}`
	authorizer = `service_policy {"name": "api", "ext_authz": {"address": "127.0.0.1:9000"}}`
	egress     = `egress {"name": "api.example.com", "service": "example"}`
	onlyPublic = `intention {"source": "web", "destination": "api", "rules": [{"action": "allow", "path": "/public"}]}`
	onlySecret = `intention {"source": "web", "destination": "api", "rules": [{"action": "allow", "path": "/secret"}]}`
	apiAsTCP   = `service {"name": "api", "ports": [{"name": "default", "protocol": "tcp"}]}`
	gateway    = `gateway {"name": "web", "listeners": [{"name": "http", "port": 8000, "protocol": "http"}],
		"sites": [{"name": "shop", "hosts": ["%s"], "service": "api"}]}`
)

func TestEffects(t *testing.T) {
	until := time.Now().Add(time.Hour).Format(time.RFC3339)
	observing := `namespace {"name": "default", "observe": {"until": "` + until + `", "reason": "test"}}`
	label := []string{deleteDB, `label {"name": "front", "services": ["web"]}`, `intention {"source": "label:front", "destination": "db", "action": "allow"}`}

	for title, row := range map[string]struct{ setup, change, want []string }{
		"an allow is deleted": {nil, []string{deleteDB}, []string{"this change cuts web → db (3 open sessions): no intention allows it"}},
		"a wildcard replaces an allow": {
			nil, []string{deleteDB, `intention {"source": "*", "destination": "db", "action": "allow"}`}, []string{"lets * call db"},
		},
		"rules omit a path":              {nil, []string{onlyPublic}, []string{"cuts web → api (last GET /secret * ago)"}},
		"rules cover all calls":          {nil, []string{onlySecret}, nil},
		"the instances keep a port HTTP": {[]string{onlySecret}, []string{apiAsTCP}, nil},
		"HTTP rules go while the record is tcp": {
			[]string{onlySecret, apiAsTCP}, []string{"delete intention default api default web"}, []string{"cuts web → api"},
		},
		"a caller is already cut": {[]string{deleteDB}, []string{`node {"name": "a", "services": ["cron"]}`}, []string{"cuts web → api"}},
		"a subset in use is deleted": {
			[]string{subsets}, []string{"delete service_policy default api"}, []string{"incomplete: subset v1 of api would have no instance"},
		},
		"a label changes members": {label, []string{`label {"name": "front", "services": ["cron"]}`}, []string{"cuts web → db", "lets cron call db"}},
		"observe mode starts":     {nil, []string{observing}, []string{"lets callers without an intention"}},
		"observe mode ends":       {[]string{observing, deleteDB}, []string{`namespace {"name": "default"}`}, []string{"cuts web → db"}},
		"a route selects an empty subset": {
			[]string{subsets}, []string{`route {"name": "api", "rules": [{"to": [{"subset": "v2"}]}]}`}, []string{"cuts web → api*v2*no healthy instance"},
		},
		"a route selects a healthy subset": {[]string{subsets}, []string{`route {"name": "api", "rules": [{"to": [{"subset": "v1"}]}]}`}, nil},
		"an unused path goes to an empty subset": {
			[]string{subsets}, []string{`route {"name": "api", "rules": [{"match": {"path": "/new"}, "to": [{"subset": "v2"}]}]}`}, nil,
		},
		"a header selects an empty subset": {
			[]string{subsets},
			[]string{`route {"name": "api", "rules": [{"match": {"headers": [{"name": "x-beta", "exact": "1"}]}, "to": [{"subset": "v2"}]}]}`},
			[]string{"may cut web → api"},
		},
		"an authorizer is added":         {nil, []string{authorizer}, []string{"may cut web → api*authorizer"}},
		"an authorizer is removed":       {[]string{authorizer}, []string{"delete service_policy default api"}, []string{"removes the authorizer 127.0.0.1:9000 from api"}},
		"a node loses the last instance": {nil, []string{`node {"name": "b", "services": ["api"]}`}, []string{"cuts web → db*no healthy instance"}},
		"a node loses the caller": {
			nil, []string{`node {"name": "a", "services": ["cron"]}`}, []string{"cuts web → db*no longer be allowed", "cuts web → api"},
		},
		"a node gains a service":    {nil, []string{`node {"name": "b", "services": ["api", "db", "cache"]}`}, nil},
		"an access policy is added": {nil, []string{`policy {"name": "p", "rules": [{"kinds": ["node"], "name": "*", "verbs": ["read"]}]}`}, nil},
		"a site's host changes": {
			[]string{fmt.Sprintf(gateway, "a.example.com")},
			[]string{fmt.Sprintf(gateway, "b.example.com")},
			[]string{"cuts web → api*no site would serve a.example.com on port 8000", "reach b.example.com"},
		},
		"a site's host widens": {
			[]string{fmt.Sprintf(gateway, "a.example.com")}, []string{fmt.Sprintf(gateway, "*.example.com")}, []string{"lets the clients"},
		},
	} {
		t.Run(title, func(t *testing.T) {
			m := newMesh(t)
			m.write(row.setup...)

			want(t, m.effect(row.change...), row.want...)
		})
	}
}

func TestAPortStopsCarryingHTTP(t *testing.T) {
	m := newMesh(t)
	m.run("api", "b", catalog.ProtocolTCP)
	want(t, m.effect(apiAsTCP))

	m.write(onlySecret)
	want(t, m.effect(apiAsTCP), "cuts web → api*the port would be tcp, and the intentions allow only HTTP")
}

func TestARoleLosesItsInstance(t *testing.T) {
	m := newMesh(t)
	m.write(`node {"name": "c", "services": ["db"]}`, `service_policy {"name": "db", "roles": [{"name": "primary"}]}`)
	m.run("db", "c", catalog.ProtocolTCP, catalog.MetaRole, "primary")

	want(t, m.effect(`node {"name": "b", "services": ["api"]}`))
	want(t, m.effect(`node {"name": "c", "services": ["cron"]}`), "may cut web → db (3 open sessions)*role primary")
	want(t, m.effect("delete service_policy default db"), "may cut web → db (3 open sessions)*role primary")
}

func TestDeletingAnEgressRuleCutsItsCallers(t *testing.T) {
	m := newMesh(t)
	m.write(egress, `intention {"source": "web", "destination": "example", "action": "allow"}`)
	m.request(identity("web"), "example", "/")

	want(t, m.effect(`service_policy {"name": "example", "timeouts": {"connect": "2s"}}`))
	want(t, m.effect("delete egress api.example.com"), "cuts web → example*no egress rule")
}

func TestOtherInstancesKeepCallsWorking(t *testing.T) {
	m := newMesh(t)
	m.write(`node {"name": "c", "services": ["db", "web"]}`)
	m.run("db", "c", catalog.ProtocolTCP)
	m.run("web", "c", "")

	want(t, m.effect(`node {"name": "b", "services": ["api"]}`))
	want(t, m.effect(`node {"name": "c", "services": ["db"]}`), "may cut web → db", "may cut web → api")
}

func TestGrantingAccessQueriesNoHost(t *testing.T) {
	m := newMesh(t)

	want(t, m.effect(`intention {"source": "cron", "destination": "db", "action": "allow"}`), "this change lets cron call db")
	want(t, m.effect(`intention {"source": "cron", "destination": "api", "rules": [{"action": "allow", "path": "/a"}]}`), "lets cron call api")
	want(t, m.effect(`intention {"source": "web", "destination": "db", "action": "allow", "reason": "new"}`))

	if m.questions != 0 {
		t.Errorf("the hosts were queried %d times", m.questions)
	}
}

func TestOnlyWhatTheReaderMaySeeIsNamed(t *testing.T) {
	m := newMesh(t)
	m.who = acl.Identity{Subject: acl.Bearer, Rights: m.state.Snapshot().Access().Rights([]string{catalog.PolicyReadOnly}, nil)}

	want(t, m.effect(deleteDB), "cuts web → db (3 open sessions)")
	want(t, m.effect(onlyPublic), "may cut web → api (last request")

	m.write(`policy {"name": "shop", "rules": [{"kinds": ["service", "intention"], "namespace": "shop", "name": "*", "verbs": ["read"]}]}`)
	m.who.Rights = m.state.Snapshot().Access().Rights([]string{"shop"}, nil)

	want(t, m.effect(deleteDB), "incomplete*you may not read")
}

func TestSlowHostsMakeTheEffectIncomplete(t *testing.T) {
	m := newMesh(t)
	m.hostsErr = context.DeadlineExceeded

	want(t, m.effect(deleteDB), "cuts web → db", "incomplete*in time")
}

func TestTheSizeIsBounded(t *testing.T) {
	m := newMesh(t)
	m.write(`intention {"source": "*", "destination": "api", "action": "allow"}`)

	for i := range 1000 {
		m.request(identity(fmt.Sprint("caller-", i)), "api", "/")
	}

	effect := m.effect(`intention {"source": "*", "destination": "api", "action": "deny"}`)
	if size := len(check.Must(json.Marshal(effect))); len(effect.Findings)+effect.Omitted != 1000 || size > 100_000 {
		t.Errorf("%d findings and %d omitted in %d bytes", len(effect.Findings), effect.Omitted, size)
	}
}

func TestDirectCallers(t *testing.T) {
	m := newMesh(t)

	endpoint := func(service, node string) client.DirectEndpoint {
		return client.DirectEndpoint{Service: name(service), Node: node, Unit: service + ".service", Captured: true}
	}
	address := netip.MustParseAddrPort("192.0.2.2:3306")

	for _, source := range []client.DirectEndpoint{endpoint("web", "a"), endpoint("cron", "a"), {}} {
		m.direct.Calls = append(m.direct.Calls, client.DirectCall{
			Source: source, Destination: endpoint("db", "b"), Port: "default", From: netip.MustParseAddr("192.0.2.1"), To: address,
		})
	}
	m.direct.Workloads = []client.DiscoveredWorkload{{
		DirectEndpoint: endpoint("db", "b"), Adoptable: true,
		Ports: []client.DiscoveredPort{{Name: "default", Port: 3306, Addresses: []netip.AddrPort{address}}},
	}}

	const (
		node     = `node {"name": "b", "services": ["api", "db"], "addresses": ["192.0.2.2"]}`
		adoption = `adoption {"name": "db", "stage": "%s", "addresses": [{"address": "192.0.2.2:3306", "node": "b"}]}`
		denyCron = `intention {"source": "cron", "destination": "db", "action": "deny"}`
	)

	want(t, m.effect(node), "cuts cron (cron.service on a) → db")
	want(t, m.effect(node, `intention {"source": "cron", "destination": "db", "action": "allow"}`), "lets cron call db")
	want(t, m.effect(fmt.Sprintf(adoption, "routed")))
	want(t, m.effect(fmt.Sprintf(adoption, "enforced")), "cuts cron")
	want(t, m.effect(fmt.Sprintf(adoption, "closed")), "cuts 192.0.2.1", "cuts cron")
	want(t, m.effect(denyCron))

	m.write(fmt.Sprintf(adoption, "routed"))
	want(t, m.effect(denyCron), "cuts cron")
	want(t, m.effect(deleteDB), "new connections bypass the mesh")

	m.write(fmt.Sprintf(adoption, "closed"))
	want(t, m.effect(fmt.Sprintf(adoption, "enforced")), "opens ports of db to direct connections")
}

func TestDrainNamesTheSessionsThatItCloses(t *testing.T) {
	t.Parallel()

	m := newMesh(t)
	drain := func(within time.Duration) client.Effect {
		return m.analyze(m.state.Snapshot().Draft(func(tx *state.Tx) {
			check.NoError(t, state.NodeDrains.Put(tx, "b", state.Drain{CloseSessionsWithin: catalog.Duration(within)}))
		}))
	}

	want(t, drain(time.Minute), "change cuts web → db (3 open sessions)", "change cuts web → api")

	m.run("api", "a", catalog.ProtocolHTTP)
	m.run("db", "a", catalog.ProtocolTCP)
	want(t, drain(0))
	want(t, drain(time.Minute), "may cut web → db (3 open sessions): the drain would close")
}
