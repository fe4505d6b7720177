package alert_test

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/telemetry/flowstore"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A randomMesh simulates minutes or hours of random traffic, which it keeps in an agent's real traffic history:
//
//	edge → web → orders → db, over gRPC
//	edge → search → db, and cache over TCP
//	edge → ads, once in 20 seconds
//
// Even when it is healthy, db and search fail 0.5% of their calls, and web responds with 401 and 404. orders, search and db also run on
// the spare nodes.
type randomMesh struct {
	*simulation
	random *rand.Rand
	store  *flowstore.Store
	batch  tally.Table
	seq    uint64

	// second counts from the start of the incident.
	second int
	// load is the average number of calls per second to web, and to search.
	load float64
	// crowd is the number of further callers of web. They take turns.
	crowd int
	// defect returns what goes wrong with an attempt. It may be nil.
	defect func(request) response
	// retries makes callers retry errors on another instance.
	retries bool
	// classesOnly makes the hosts omit status codes, like those of 0.3.0.
	classesOnly bool
	// ejected is an instance that gets only the calls that probe allows.
	ejected request
	probe   bool
}

var spareNodes = []string{"spare-1", "spare-2"}

// A request is an attempt to call an instance.
type request struct {
	from, to, endpoint, node string
	second                   int
	// luck is a uniform random number below 1.
	luck float64
}

// A response has the status 0 if the defect leaves it unchanged.
type response struct {
	status int
	delay  time.Duration
}

// reset is the status of a TCP session that is closed without a response.
const reset = -1

// timedOut is the status of a request that the client abandons because the application doesn't respond.
const timedOut = 504

// newRandomMesh must be called in a synctest bubble.
func newRandomMesh(t *testing.T, seed uint64) *randomMesh {
	t.Helper()

	m := &randomMesh{simulation: newSimulation(t), random: rand.New(rand.NewPCG(seed, 0)), load: 6}
	m.hosts = m
	m.store = check.Must(flowstore.Open(filepath.Join(t.TempDir(), "flows"), slog.New(slog.DiscardHandler), time.Now()))

	for _, node := range spareNodes {
		put(m.simulation, state.Nodes, node, catalog.Node{Name: node})
		put(m.simulation, state.Leases, node, catalog.Lease{Server: "s1"})

		for _, name := range []string{"orders", "search", "db"} {
			d := catalog.Definition{Name: name, ID: name, Namespace: catalog.DefaultNamespace, Port: 80}
			instance := d.Instance(node, "192.0.2.1:7443")
			put(m.simulation, state.Instances, instance.Key(), instance)
			put(m.simulation, state.InstanceStatuses, instance.Key(), catalog.InstanceStatus{Health: catalog.HealthPassing})
		}
	}

	<-time.After(time.Duration(m.random.IntN(3600)) * time.Second) // so that incidents don't line up with the hosts' buckets

	return m
}

// step simulates one second. extra makes additional calls, and may be nil.
func (m *randomMesh) step(extra func(*randomMesh)) {
	m.batch = tally.Table{}

	load := m.load
	if (m.second+7200)%37 < 5 {
		load *= 3
	}

	for range m.poisson(load) {
		m.send("edge", "web", m.pick("GET /items/{n}", "GET /items/{n}", "GET /items/{n}", "GET /home", "POST /cart"))
	}
	for range m.poisson(load / 30) {
		m.send("edge", "web", "POST /checkout")
	}
	for range m.poisson(load) {
		m.send("edge", "search", "GET /search")
	}
	if m.second%20 == 0 {
		m.send("edge", "ads", "GET /report")
	}
	for i := range min(m.crowd, 4) {
		m.send(fmt.Sprint("caller-", (4*(m.second+7200)+i)%m.crowd), "web", "GET /home")
	}
	if extra != nil {
		extra(m)
	}

	m.seq++
	m.store.Add(tally.Batch{Session: "proxy", Seq: m.seq, Time: time.Now().Unix(), Table: m.batch.Encode(), TCPTable: m.batch.EncodeTCP()})

	<-time.After(time.Second)
	m.second++
}

func (m *randomMesh) poisson(mean float64) (n int) {
	for sum := m.random.ExpFloat64(); sum < mean; sum += m.random.ExpFloat64() {
		n++
	}

	return n
}

func (m *randomMesh) pick(choices ...string) string { return choices[m.random.IntN(len(choices))] }

// send makes a call, and counts it as both proxies would.
func (m *randomMesh) send(from, to, endpoint string) response {
	r := request{from: from, to: to, endpoint: endpoint, second: m.second}

	got := m.attempt(&r)
	if m.retries && got.status >= 500 {
		got = m.attempt(&r)
	}

	m.record(r, got, tally.Sent)

	return got
}

func (m *randomMesh) attempt(r *request) response {
	nodes := []string{"vm-" + r.to}
	if r.to == "orders" || r.to == "search" || r.to == "db" {
		nodes = slices.DeleteFunc(append(nodes, spareNodes...), func(node string) bool {
			return node == r.node || r.to == m.ejected.to && node == m.ejected.node
		})
	}

	r.node, r.luck = m.pick(nodes...), m.random.Float64()
	if m.probe && r.to == m.ejected.to {
		r.node, m.probe = m.ejected.node, false
	}

	got := m.serve(*r)
	m.record(*r, got, tally.Received)
	m.record(*r, got, tally.Attempt)

	return got
}

func (m *randomMesh) serve(r request) (got response) {
	if m.defect != nil {
		got = m.defect(r)
	}

	got.delay += time.Duration(float64(4*time.Millisecond) * math.Exp(m.random.NormFloat64()))

	switch luck := m.random.Float64(); {
	case got.status != 0:
		return got
	case strings.HasPrefix(r.endpoint, "GET /wp-"), r.endpoint == "GET /items/{n}" && luck < 0.06:
		got.status = 404
	case r.endpoint == "POST /cart" && luck < 0.1:
		got.status = 401
	case (r.to == "db" || r.to == "search") && luck < 0.005:
		got.status = 500
	case r.endpoint == "GET /export":
		got.status, got.delay = 200, 3*time.Second
	default:
		got.status = 200
		m.callDependencies(r, &got)
	}

	return got
}

func (m *randomMesh) callDependencies(r request, got *response) {
	var next response

	switch {
	case r.to == "web" && r.endpoint == "POST /checkout":
		next = m.send("web", "orders", "POST /orders")
	case r.to == "web" && r.endpoint != "GET /home":
		next = m.send("web", "orders", "GET /orders/{n}")
	case r.to == "orders" && r.endpoint == "POST /orders":
		next = m.send("orders", "db", "POST /db.Store/Put")
	case r.to == "orders":
		next = m.send("orders", "db", "POST /db.Store/Get")
	case r.to == "search":
		m.send("search", "cache", "") // search tolerates the failures of both
		m.send("search", "db", "POST /db.Store/Get")
	}

	got.delay += next.delay
	if next.status >= 400 {
		got.status = 500
	}
}

func (m *randomMesh) record(r request, got response, side tally.Side) {
	now := time.Now().Unix()
	k := tally.Key{Call: flow.Call{Source: id(r.from), Destination: id(r.to)}, Side: side, Decision: flow.Passed}
	v := tally.Value{First: now, Last: now}

	if side == tally.Attempt {
		k.Node, k.Instance = r.node, r.to
	}
	if got.status >= 500 {
		v.Errors, k.Class = 1, 5
	}
	if got.status == timedOut {
		k.Decision = flow.Failed
	}

	if r.endpoint == "" {
		v.Sessions = 1
		if side != tally.Attempt && got.status == 200 {
			v.TCP = flow.TCPCounts{Sent: 9, Received: 9}
			v.TCP.ResponseTimes.Observe(got.delay, 1)
		}
		m.batch.Add(&k, &v)

		return
	}

	k.Class, v.Requests = uint8(got.status/100), 1
	v.Latency.Observe(got.delay, 1)

	if side == tally.Attempt && got.status == timedOut {
		k.Decision, k.Class, v.Errors, v.Abandoned = flow.Passed, 0, 0, 1
	}

	if side != tally.Attempt {
		k.Method, k.Path, _ = strings.Cut(r.endpoint, " ")
		if !m.classesOnly {
			k.Status = uint16(got.status)
		}
	}

	m.batch.Add(&k, &v)
}

// crash records that a service's instance on the first spare node has failed its health check.
func (m *randomMesh) crash(service string, drained bool) {
	m.events = slices.Insert(m.events, 0, &client.TimelineEvent{
		Time: time.Now(), Kind: client.TimelineHealth, Service: "default/" + service, Node: spareNodes[0], Instance: service,
		Health: catalog.HealthCritical, Drained: drained,
	})
}

func (m *randomMesh) Scan(ctx context.Context, q tally.Question, sink tally.Sink) (query.Recalled, error) {
	got, err := m.Recall(ctx, q)
	drain(got.Table, sink)
	got.Table = nil

	return got, err
}

func (m *randomMesh) Recall(_ context.Context, q tally.Question) (query.Recalled, error) {
	table, inexact, err := m.store.Read(q, time.Now())
	if inexact != "" && (q.By == flow.ByCall || q.Services != nil) {
		m.t.Errorf("the question %+v doesn't fit the hosts' buckets: %s", q, inexact)
	}

	got := query.Recalled{Table: table, Answered: map[string]tally.Remark{}}
	for node := range state.Leases.All(m.state.Snapshot()) {
		got.Answered[node] = tally.Remark{}
	}

	return got, err
}

func describe(alerts []client.Alert) string {
	var b strings.Builder
	for _, a := range alerts {
		fmt.Fprintf(&b, "%s (%s): %s: %s\n", a.ID, cmp.Or(a.CausedBy, "root"), a.Summary, a.Cause)
	}

	return b.String()
}
