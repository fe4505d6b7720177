package consulapi

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"
	"google.golang.org/grpc"

	healthcheck "github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// testCaller returns a caller that can read and write all services.
func testCaller(s *Server) *caller {
	who := &caller{host: &s.host}
	who.rights.Store(&rights{Whoami: client.Whoami{Token: new(client.Token), Rules: []catalog.PolicyRule{{
		Kinds: []string{"service", "instance"}, Namespace: "*", Name: "*", Verbs: []string{catalog.VerbRead, catalog.VerbWrite},
	}}}})

	return who
}

// testCall returns a request with a query string, and with pairs of a path value's name and its value.
func testCall(ctx context.Context, who *caller, query string, pathValues ...string) *call {
	request := httptest.NewRequestWithContext(ctx, http.MethodGet, "/?"+query, nil)
	for pair := range slices.Chunk(pathValues, 2) {
		request.SetPathValue(pair[0], pair[1])
	}

	return &call{Request: request, out: httptest.NewRecorder(), query: request.URL.Query(), who: who}
}

// newLoadedMirror returns an up-to-date, empty mirror on the node "a".
func newLoadedMirror() (*Server, *mirror) {
	s := New(Config{}, Host{
		Node: "a", Checks: healthcheck.New(healthcheck.Config{Log: slog.New(slog.DiscardHandler)}),
		MeshAddress: func() string { return "192.0.2.1:7443" }, Captured: func() bool { return false },
	})

	m := newMirror(&s.clock)
	m.who, m.watch = testCaller(s), watch{loaded: true}
	m.cause = func() error { return nil }
	m.agent = func() *instance { return agentInstance(s) }
	m.who.mirror = m

	return s, m
}

func itemOf(spec catalog.Instance, status client.InstanceStatus) client.Item {
	parts := []string{spec.Ref().Namespace, spec.Service, spec.Node, spec.ID}

	return client.Item{
		Kind: client.KindInstance, Name: strings.Join(parts, "/"), Ref: client.Ref{Kind: client.KindInstance, Parts: parts},
		Spec: check.Must(json.Marshal(spec)), Status: check.Must(json.Marshal(status)),
	}
}

func withHealth(health catalog.Health) client.InstanceStatus {
	return client.InstanceStatus{InstanceStatus: catalog.InstanceStatus{Health: health}}
}

func pick[T any](random *rand.Rand, values ...T) T { return values[random.IntN(len(values))] }

// randomItem returns an instance, a node or a service from a small universe, so that changes often collide.
func randomItem(random *rand.Rand) client.Item {
	node := pick(random, "a", "b", "c")
	name := catalog.Name{Namespace: pick(random, "default", "default", "shop"), Name: pick(random, "api", "web", consulService)}
	rarely := func() bool { return random.IntN(6) == 0 }

	switch random.IntN(8) {
	case 0, 1:
		spec := catalog.Node{Name: node, Services: pick(random, []string{"*"}, []string{"api"}), Labels: pick(random, nil, map[string]string{"rack": "1"})}
		status := fmt.Appendf(nil, `{"state":%q,"address":"192.0.2.%d:1"}`, pick(random, "connected", "connected", "stale", "left"), random.IntN(2))

		return client.Item{Kind: client.KindNode, Name: node, Spec: check.Must(json.Marshal(spec)), Status: status}
	case 2:
		spec := fmt.Appendf(nil, `{"default_port":%q}`, pick(random, "admin", "http"))
		return client.Item{Kind: client.KindService, Ref: client.Ref{Parts: []string{name.Namespace, name.Name}}, Spec: spec}
	}

	spec := catalog.Instance{Namespace: name.Namespace, Service: name.Name, Node: node, ID: pick(random, "1", "2")}
	spec.Tags = pick(random, nil, []string{"v1"}, []string{"v1", "v2"})
	spec.Meta = pick(random, nil, nil, nil, map[string]string{consul.MetaApplication: "web"}, map[string]string{consul.MetaDeregistered: "true"})

	if !rarely() {
		spec.Ports = []catalog.InstancePort{{Name: "admin", Port: 1}, {Name: "http", Port: 2}}
		spec.MeshAddress = pick(random, "198.51.100.1:7443", "198.51.100.2:7443")
	}

	var status client.InstanceStatus

	for _, name := range []string{"own", nodeCheckPrefix + "disk"} {
		if random.IntN(3) == 0 {
			health := pick(random, catalog.HealthPassing, catalog.HealthWarning, catalog.HealthCritical)
			status.Checks = append(status.Checks, catalog.CheckState{Name: name, Health: health})
		}
	}

	status.Health, status.Drain, status.Stale, status.Quarantined = catalog.WorstHealth(status.Checks), rarely(), rarely(), rarely()

	return itemOf(spec, status)
}

func changeRandomly(random *rand.Rand, m *mirror) {
	switch random.IntN(12) {
	case 0:
		m.setDown(pick(random, nil, map[string]bool{"b": true}, map[string]bool{"a": true, "c": true}))
	case 1:
		m.ready = pick(random, nil, func(i catalog.Instance) bool { return i.ID == "1" })
		m.restore()
	default:
		items := make([]client.Item, 1+random.IntN(2))
		for at := range items {
			if items[at] = randomItem(random); random.IntN(3) == 0 {
				items[at] = deletionOf(items[at])
			}
		}

		m.commit(items, &catalogpb.Commit{Full: random.IntN(60) == 0})
	}
}

// scan is mirror.list without any index, for a request without node-meta.
func scan(m *mirror, t topic, namespace string) (instances []*instance, nodes map[string]node) {
	keys := maps.Collect(maps.All(m.instances))
	maps.Copy(keys, m.restored)

	for key := range keys {
		if i := m.asListed(key); i != nil {
			instances = append(instances, i)
		}
	}

	isOperators := func(i *instance) bool { return i.Ref() == agentService() && len(i.Ports) > 0 }
	if t.kind != topicConnect && !slices.ContainsFunc(instances, isOperators) {
		instances = append(instances, m.agent())
	}

	instances = slices.DeleteFunc(instances, func(i *instance) bool {
		return i.Ref().Namespace != namespace || t.kind == topicNode && i.Node != t.name.Name ||
			t.kind == topicService && i.listedRef() != t.name || t.kind == topicConnect && i.Ref() != t.name
	})
	slices.SortFunc(instances, compareInstances)

	nodes = map[string]node{}

	for name, n := range m.nodes {
		hosts := slices.ContainsFunc(instances, func(i *instance) bool { return i.Node == name })
		if hosts || t.name.IsZero() || t == nodeTopic(name) {
			nodes[name] = n
		}
	}

	for _, i := range instances {
		address, _ := splitAddress(i.MeshAddress)
		if n, seen := nodes[i.Node]; !seen || n.address == "" && address != "" {
			nodes[i.Node] = node{name: i.Node, address: address, stale: i.status.Stale}
		}
	}

	for name, n := range nodes {
		n.stale = n.stale || m.down[name]
		nodes[name] = n
	}

	return instances, nodes
}

// A testQuery remembers its last response, like a client that blocks.
type testQuery struct {
	handler    handler
	query      string
	pathValues []string

	topic   topic
	changed <-chan struct{}
	body    string
	index   uint64
}

func (q *testQuery) String() string { return fmt.Sprint(q.topic, q.pathValues, q.query) }

// repeat sends the query again, and reports whether a blocking one would have been woken since the last call.
func (q *testQuery) repeat(t *testing.T, m *mirror) (woken bool) {
	t.Helper()

	c := testCall(t.Context(), m.who, q.query, q.pathValues...)
	body, _ := check.Must(q.handler(c)).(json.RawMessage)
	q.body, q.index = string(body), check.Must(strconv.ParseUint(c.out.Header().Get("X-Consul-Index"), 10, 64))

	if q.changed == nil {
		q.topic = c.topic()
		q.changed, _ = m.waiters.subscribe(q.topic)

		return true
	}

	select {
	case <-q.changed:
		return true
	default:
		return false
	}
}

func allQueries(s *Server, namespace string) (all []*testQuery) {
	add := func(h handler, query string, pathValues ...string) {
		all = append(all, &testQuery{handler: h, query: "ns=" + namespace + "&" + query, pathValues: pathValues})
	}

	for _, state := range []string{api.HealthAny, api.HealthPassing, api.HealthWarning, api.HealthCritical} {
		add(s.healthChecks, "", "state", state)
	}

	add(s.healthChecks, "node-meta=rack:1", "state", api.HealthWarning)
	add(s.catalogServices, "")
	add(s.catalogServices, "node-meta=rack:1")
	add(s.catalogNodes, "near=b")
	add(s.members, "")

	for _, node := range []string{"a", "b"} {
		add(s.healthChecks, "", "node", node)
		add(s.catalogNode, "", "node", node)
	}

	for _, name := range []string{"api", "web", consulService} {
		add(s.healthService(direct), "", "name", name)
		add(connectQuery(s.healthService(throughMesh)), "", "name", name)
	}

	return all
}

// compareWithScan returns what a query got from the indexes, and what a scan finds instead.
func compareWithScan(t *testing.T, s *Server, m *mirror, q *testQuery, namespace string) (got, want any) {
	t.Helper()

	listed := m.list(testCall(t.Context(), m.who, "ns="+namespace), q.topic, "a")
	instances, nodes := scan(m, q.topic, namespace)

	switch q.topic.kind {
	case topicState: // its listing is partial, so compare it with the response for all states, which has its own comparison
		everything, _ := check.Must(s.healthChecks(testCall(t.Context(), m.who, q.query))).(json.RawMessage)

		var rows []checkRow

		check.NoError(t, json.Unmarshal(everything, &rows))
		rows = slices.DeleteFunc(rows, func(row checkRow) bool { return row.Status != q.topic.name.Name })

		return q.body, string(check.Must(json.Marshal(rows)))
	case topicTags:
		tags := serviceTags{}
		for _, i := range instances {
			tags.add(i.name(), i.ListedTags()...)
		}

		return q.body, string(check.Must(json.Marshal(tags.sorted())))
	case topicNodes:
		return listed.nodes, nodes
	default:
		return []any{append([]*instance{}, listed.instances...), listed.nodes}, []any{append([]*instance{}, instances...), nodes}
	}
}

func TestIndexesAgreeWithAScan(t *testing.T) {
	t.Parallel()

	steps := 200
	if check.Full() {
		steps = 3000
	}

	for _, namespace := range []string{"default", "shop"} {
		random := rand.New(rand.NewPCG(uint64(len(namespace)), 0))
		s, m := newLoadedMirror()
		queries := allQueries(s, namespace)

		for step := range steps {
			changeRandomly(random, m)

			for _, q := range queries {
				before := *q
				woken := q.repeat(t, m)

				if q.index < before.index || q.body != before.body && (!woken || q.index == before.index) {
					t.Fatalf("step %d, %v: woken=%t at index %d after %d:\n%s\n%s", step, q, woken, q.index, before.index, before.body, q.body)
				}

				if got, want := compareWithScan(t, s, m, q, namespace); !reflect.DeepEqual(got, want) {
					t.Fatalf("step %d, %v:\ngot  %v\nwant %v", step, q, got, want)
				}
			}
		}

		m.ready = nil
		m.commit(nil, &catalogpb.Commit{Full: true})

		if empty := newMirror(new(clock)); len(m.topics) != len(empty.topics) || len(m.tags)+len(m.nodeNames)+len(m.listed)+len(m.staleNodes) > 0 {
			t.Errorf("an empty mirror still has the topics %v and the tags %v", m.topics, m.tags)
		}
	}
}

// addInstances adds passing instances of "other" on the node "c".
func addInstances(m *mirror, first, count int) {
	var items []client.Item

	for id := range count {
		spec := catalog.Instance{Service: "other", Node: "c", ID: strconv.Itoa(first + id), MeshAddress: "192.0.2.3:7443"}
		items = append(items, itemOf(spec, withHealth(catalog.HealthPassing)))
	}

	m.commit(items, &catalogpb.Commit{})
}

func TestOtherInstancesWakeOnlyQueriesForEverything(t *testing.T) {
	t.Parallel()

	s, m := newLoadedMirror()
	m.commit([]client.Item{itemOf(catalog.Instance{Service: "api", Node: "a", ID: "1"}, withHealth(catalog.HealthCritical))}, &catalogpb.Commit{})
	addInstances(m, 100, 1)

	queries := allQueries(s, "default")
	for _, q := range queries {
		q.repeat(t, m)
	}

	addInstances(m, 0, 10)

	for _, q := range queries {
		before := q.index
		woken := q.repeat(t, m)

		if woken != (q.topic.kind == topicAll) || (q.index > before) != (q.topic.kind == topicAll || q.topic.kind == topicTags) {
			t.Errorf("%v: woken=%t at index %d after %d", q, woken, q.index, before)
		}
	}
}

func TestQueriesDoNotVisitOtherInstances(t *testing.T) {
	t.Parallel()

	s, m := newLoadedMirror()
	addInstances(m, 0, 500)

	for _, q := range allQueries(s, "default") {
		q.repeat(t, m)

		visited := m.instancesOf(q.topic, "default", m.nodesOf(q.topic, "a"))
		if q.topic.kind != topicAll && len(visited) > 2 {
			t.Errorf("%v visits %d instances", q, len(visited))
		}
	}
}

// lookupServer responds to Lookup with fixed items.
type lookupServer struct {
	catalogpb.CatalogClient

	update *catalogpb.Update
}

func (l lookupServer) Lookup(context.Context, *catalogpb.LookupRequest, ...grpc.CallOption) (*catalogpb.Update, error) {
	return l.update, nil
}

func TestPreviewResolvesLikeTheMirror(t *testing.T) {
	t.Parallel()

	s, m := newLoadedMirror()
	name := catalog.Name{Namespace: "default", Name: "web"}
	spec := catalog.Instance{
		Service: "api", Node: "b", ID: "1", MeshAddress: "192.0.2.2:7443", Meta: map[string]string{consul.MetaApplication: name.Name},
		Ports: []catalog.InstancePort{{Name: "admin", Port: 1}, {Name: "http", Port: 2}},
	}

	update := new(catalogpb.Update)

	for _, item := range []client.Item{
		itemOf(spec, withHealth(catalog.HealthPassing)),
		{Kind: client.KindNode, Name: "b", Spec: []byte(`{"name":"b","services":["*"]}`), Status: []byte(`{"state":"connected","address":"192.0.2.2:1"}`)},
		{Kind: client.KindService, Ref: client.Ref{Kind: client.KindService, Parts: []string{"default", "api"}}, Spec: []byte(`{"default_port":"http"}`)},
	} {
		update.Items = append(update.Items, check.Must(json.Marshal(item)))
	}

	got := check.Must(fetchPreview(s, lookupServer{update: update}, m.who, serviceTopic(name)).targets(name, "", false))
	if len(got) != 1 || got[0].Port != 2 || got[0].Node != "b" {
		t.Errorf("got %+v, want port 2 on b", got)
	}

	if fetchPreview(s, lookupServer{update: &catalogpb.Update{TokenRejected: true}}, m.who, serviceTopic(name)) != nil {
		t.Error("a rejected token has an empty preview, which would deny that the name exists")
	}
}
