package alert_test

import (
	"cmp"
	"context"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

const trustDomain = "mesh.test"

func id(service string) spiffe.ID {
	return spiffe.Service(trustDomain, catalog.DefaultNamespace, service)
}

// A simulation has a real state, and stand-ins for the hosts; tests/fault/incidents uses real ones. Each service runs on the node vm-SERVICE:
//
//	edge → web → orders → db
//	       web → ads, whose failures web ignores
//	edge → search → cache, over TCP
type simulation struct {
	t      *testing.T
	state  *state.State
	faults map[string]fault
	// rate is the number of calls per second on each edge.
	rate    int
	silent  map[string]bool
	events  []*client.TimelineEvent
	rows    map[int64]tally.Table // by second
	records []flow.Record
	calls   map[string]int
	// waiting holds the requests without a response, by caller and destination.
	waiting map[[2]string]flow.Waiting
	// reworded, if not empty, replaces the text of everything that hosts report.
	reworded string
	// hosts is the simulation itself, unless a randomMesh replaces it.
	hosts alert.Hosts
}

var dependencies = map[string][]string{
	"edge": {"web", "search"}, "web": {"ads", "orders"}, "orders": {"db"}, "search": {"cache"}, "db": nil, "ads": nil, "cache": nil,
}

// A fault is what happens to the calls to a service.
type fault struct {
	// grpc makes canceled calls count as 4xx instead of as errors.
	grpc           bool
	delay, transit time.Duration
	// failEvery makes the application fail one of so many calls.
	failEvery int
	// reason and cause are the error of the caller's proxy, which ends the call after transit.
	reason, cause string
	// hangs means that calls never end, and that the calling application gives up after two seconds.
	hangs bool
	// blocksPool means that the caller's pooled connections are all stuck, so it fails without sending anything.
	blocksPool bool
	// retried means that transit is spent on a first attempt that can't connect.
	retried bool
	// cancelAfter is the timeout of the calling application.
	cancelAfter time.Duration
	// unseen means that calls never arrive, and are canceled after cancelAfter.
	unseen bool
	// notFound makes the application respond with 404.
	notFound bool
	// batch is the duration of extra calls, one for every four, that no inbound call waits for.
	batch time.Duration

	lastResort bool // the proxy of a stopped instance refuses the calls first
}

// newSimulation must be called in a synctest bubble.
func newSimulation(t *testing.T) *simulation {
	t.Helper()
	s := &simulation{
		t: t, state: state.New(store.NewMemory(), slog.New(slog.DiscardHandler)), rate: 4,
		faults: map[string]fault{}, silent: map[string]bool{}, rows: map[int64]tally.Table{}, calls: map[string]int{},
		waiting: map[[2]string]flow.Waiting{},
	}
	s.hosts = s
	go s.state.Run(t.Context()) //nolint:errcheck // it ends with the test
	for name := range dependencies {
		d, node := catalog.Definition{Name: name, ID: name, Namespace: catalog.DefaultNamespace, Port: 80}, "vm-"+name
		instance := d.Instance(node, "192.0.2.1:7443")
		put(s, state.Nodes, node, catalog.Node{Name: node})
		put(s, state.Leases, node, catalog.Lease{Server: "s1"})
		put(s, state.NodeStatuses, node, catalog.NodeStatus{Address: instance.MeshAddress})
		put(s, state.Services, d.Ref(), d.Service())
		put(s, state.Instances, instance.Key(), instance)
		s.setHealth(name, catalog.HealthPassing, "")
	}
	return s
}

func put[K comparable, V any](s *simulation, table state.Table[K, V], key K, value V) {
	_, err := s.state.Update(s.t.Context(), func(tx *state.Tx) error { return table.Put(tx, key, value) })
	check.NoError(s.t, err)
}

// report replaces a node's problems with one problem.
func (s *simulation) report(node string, p catalog.Problem) {
	p.Text = cmp.Or(s.reworded, p.Text)
	put(s, state.NodeStatuses, node, catalog.NodeStatus{Problems: []catalog.Problem{p}})
}

// failures holds the class that a proxy sends with each cause.
var failures = map[string]flow.Failure{
	"the TLS handshake timed out": flow.FailureHandshake,

	"i/o timeout": flow.FailureTimeout, "connection refused": flow.FailureRefused, "read: connection reset by peer": flow.FailureReset,
}

func (s *simulation) setHealth(service string, health catalog.Health, output string) {
	name := "alive"
	if s.reworded != "" && output == "connection refused" { // only the implicit check reports an exit without quoting the kernel
		name, output = causes.ListenCheck, s.reworded
	}

	put(s, state.InstanceStatuses, catalog.InstanceKey{Service: flow.Service(id(service)), Node: "vm-" + service, ID: service},
		catalog.InstanceStatus{Health: health, Checks: []catalog.CheckState{{Name: name, Health: health, Output: output, Since: time.Now()}}})
}

// reportUnreachable has the host of orders report that it can't connect to db.
func (s *simulation) reportUnreachable() { s.reportUnreachableWith("i/o timeout") }

func (s *simulation) reportUnreachableWith(cause string) {
	const from, to = "orders", "db"
	s.report("vm-"+from, catalog.Problem{
		Code: catalog.ProblemUnreachable, Severity: catalog.SeverityError, Service: "default/" + to, Node: "vm-" + to, Instance: to,
		Kind: catalog.ProblemKind(cmp.Or(failures[cause], flow.FailureOther)),
		Text: to + " is unreachable at 192.0.2.1:7443: " + cause,
	})
}

// deregister removes db. The hosts of orders and search, which have it as an upstream, report that.
func (s *simulation) deregister() {
	name := flow.Service(id("db"))
	_, err := s.state.Update(s.t.Context(), func(tx *state.Tx) error {
		state.Instances.Delete(tx, catalog.InstanceKey{Service: name, Node: "vm-db", ID: "db"})
		state.Services.Delete(tx, name)
		return nil
	})
	check.NoError(s.t, err)
	s.faults["db"] = fault{reason: "no-healthy-instance"}
	for _, from := range []string{"orders", "search"} {
		s.report("vm-"+from, catalog.Problem{
			Code: catalog.ProblemPlan, Severity: catalog.SeverityWarning, Service: "default/" + from,
			Kind: causes.UpstreamMissing, Subject: name.String(),
			Text: "omitted from the proxy configuration: default/" + from + ">default/db:default: service default/db has no instances: it was removed",
		})
	}
}

func (s *simulation) changeRoute(service string) {
	s.events = append(s.events, &client.TimelineEvent{Time: time.Now(), Kind: client.TimelineApply, Resource: client.KindRoute, Service: "default/" + service, Revision: 77})
}

// allow writes an intention, which expires unless life is 0.
func (s *simulation) allow(from, to string, life time.Duration) {
	one := intentions.Intention{Source: from, Destination: to, Action: intentions.Allow}
	if life > 0 {
		one.Expires = new(time.Now().Add(life))
	}
	put(s, state.Intentions, check.Must(one.Key()), one)
	s.events = append(s.events, &client.TimelineEvent{
		Time: time.Now(), Kind: client.TimelineApply, Resource: client.KindIntention, Service: "default/" + to, Revision: s.state.Snapshot().Position().Revision,
	})
}

// tick simulates one second.
func (s *simulation) tick() {
	<-time.After(time.Second)
	for range s.rate {
		for _, to := range dependencies["edge"] {
			s.call("edge", to)
		}
	}
}

func (s *simulation) call(from, to string) (took time.Duration, failed bool) {
	f := s.faults[to]
	delete(s.waiting, [2]string{from, to})
	switch {
	case f.blocksPool:
		return 0, true
	case f.hangs && to == "cache":
		s.count(from, to, 0, tally.Value{TCP: flow.TCPCounts{Sent: 9}}, tally.Sent, tally.Received)
		return 2 * time.Second, true
	case f.hangs:
		s.waiting[[2]string{from, to}] = flow.Waiting{Count: 8, Overdue: 4}
		return 2 * time.Second, true
	case f.reason != "":
		s.reject(from, to, f)
		return f.transit, true
	}
	if s.calls[to]++; f.batch > 0 && s.calls[to]%4 == 0 {
		s.count(from, to, f.batch, outcome(to, f.batch, false), tally.Sent, tally.Attempt, tally.Received)
	}
	took, failed = 2*time.Millisecond+f.delay, f.failEvery > 0 && s.calls[to]%f.failEvery == 0
	for _, next := range dependencies[to] {
		d, bad := s.call(to, next)
		took, failed = took+d, failed || bad && next != "ads"
	}
	if f.unseen || f.cancelAfter > 0 && took > f.cancelAfter {
		v := outcome(to, f.cancelAfter, !f.grpc)
		s.count(from, to, f.cancelAfter, v, tally.Sent)
		if !f.unseen {
			s.count(from, to, f.cancelAfter, v, tally.Received)
		}
		v.Errors, v.Abandoned = 0, 1
		s.count(from, to, f.cancelAfter, v, tally.Attempt)
		return f.cancelAfter, true
	}
	s.count(from, to, took, outcome(to, took, failed), tally.Received)
	if took += f.transit; f.retried {
		s.count(from, to, f.transit, outcome(to, f.transit, true), tally.Attempt)
	}
	s.count(from, to, took, outcome(to, took, failed), tally.Sent, tally.Attempt)
	return took, failed || f.notFound
}

func outcome(to string, took time.Duration, failed bool) (v tally.Value) {
	if to == "cache" {
		v.TCP.Sent, v.TCP.Received = 9, 9
		v.TCP.ResponseTimes.Observe(took, 1)
		return v
	}
	if v.Requests = 1; failed {
		v.Errors = 1
	}
	v.Latency.Observe(took, 1)
	return v
}

func (s *simulation) reject(from, to string, f fault) {
	r := flow.Record{
		Time: time.Now(), Node: "vm-" + from, Source: id(from), Destination: id(to), Verdict: flow.Failed, Reason: f.reason,
		Cause: cmp.Or(s.reworded, f.cause), Failure: cmp.Or(failures[f.cause], flow.FailureOther),
	}

	v, sides := outcome(to, f.transit, true), []tally.Side{tally.Unsent}
	switch f.reason {
	case "denied":
		r.Verdict, v.Counts = flow.Denied, flow.Counts{Requests: 1, Denied: 1}
	case "rate-limited":
		r.Verdict, v.Counts = flow.Limited, flow.Counts{Requests: 1, Limited: 1}
	case "connect-failed":
		sides = append(sides, tally.Attempt)
	case "timeout":
		sides = []tally.Side{tally.Sent, tally.Attempt}
	}
	if f.lastResort {
		refusal := r
		refusal.Node, refusal.Direction, refusal.Reason = "vm-"+to, flow.Inbound, "connect-failed"
		s.records = append(s.records, refusal)
		sides = []tally.Side{tally.Sent, tally.Received}
	}
	s.count(from, to, f.transit, v, sides...)
	s.records = append(s.records, r)
}

// count records a call at the time when it ends, as a proxy does.
func (s *simulation) count(from, to string, took time.Duration, v tally.Value, sides ...tally.Side) {
	for _, side := range sides {
		k := tally.Key{Call: flow.Call{Source: id(from), Destination: id(to)}, Side: side, Time: time.Now().Add(took).Unix()}
		if side == tally.Attempt {
			k.Node, k.Instance = "vm-"+to, to
		} else if v.TCP.Empty() {
			k.Method = "GET"
		}
		if f := s.faults[to]; f.notFound || f.grpc && took == f.cancelAfter {
			k.Class = 4
		}
		if s.rows[k.Time] == nil {
			s.rows[k.Time] = tally.Table{}
		}
		s.rows[k.Time].Add(&k, &v)
	}
}

// eachRow calls each with every row. It reuses the key, which would otherwise be allocated for each row.
func eachRow(table tally.Table, each func(*tally.Key, *tally.Value)) {
	var key tally.Key
	for k, v := range table {
		key = k
		each(&key, v)
	}
}

func drain(table tally.Table, sink tally.Sink) {
	eachRow(table, func(k *tally.Key, v *tally.Value) {
		if each := sink.Route(k); each != nil {
			each(k, v)
		}
	})
}

func (s *simulation) Recall(_ context.Context, q tally.Question) (query.Recalled, error) {
	out := query.Recalled{Table: tally.Table{}, Answered: map[string]tally.Remark{}}
	for name := range dependencies {
		if !s.silent[name] {
			out.Answered["vm-"+name] = tally.Remark{}
		}
	}
	for services, waiting := range s.waiting {
		node, call := "vm-"+services[1], flow.Call{Source: id(services[0]), Destination: id(services[1])}
		if remark, ok := out.Answered[node]; ok && q.WantsWaiting() {
			remark.Waiting = append(remark.Waiting, flow.WaitingGroup{Direction: flow.Inbound, Call: call, Waiting: waiting})
			out.Answered[node] = remark
		}
	}
	selected, since, until := check.Must(q.Selector()), q.Since.Unix(), q.Until.Unix()
	for second, rows := range s.rows {
		if second < since || second >= until {
			continue
		}
		eachRow(rows, func(k *tally.Key, v *tally.Value) {
			row := *v // the selector modifies it
			if !s.silent[k.Own().Name] && selected(k, &row) {
				k.Time -= (k.Time - since) % cmp.Or(int64(q.Step.Std().Seconds()), until)
				out.Table.Add(k, &row)
			}
		})
	}
	return out, nil
}

func (s *simulation) Scan(ctx context.Context, q tally.Question, sink tally.Sink) (query.Recalled, error) {
	got, err := s.Recall(ctx, q)
	drain(got.Table, sink)

	return got, err
}

func (s *simulation) Ask(_ context.Context, q flow.Query, emit func(flow.Answer) error) error {
	var a flow.Answer
	for _, r := range slices.Backward(s.records) {
		if !r.Time.Before(q.Since) && (q.Failed || r.Verdict != flow.Failed) {
			a.Records = append(a.Records, r)
		}
	}
	return emit(a)
}

// monitor returns the monitor of a server that has just started.
func (s *simulation) monitor() *alert.Monitor { return s.monitorWith(nil) }

func (s *simulation) monitorWith(ledger alert.Ledger) *alert.Monitor {
	return alert.NewMonitor(alert.Analyze(alert.Mesh{
		TrustDomain: trustDomain, StartupTime: startupTime, State: s.state.Snapshot, Hosts: func() alert.Hosts { return s.hosts },
		Events: func(func(*client.TimelineEvent) bool) []*client.TimelineEvent { return s.events },
		Used: func(time.Time) iter.Seq2[spiffe.ID, spiffe.ID] {
			return maps.All(map[spiffe.ID]spiffe.ID{id("cron"): id("db")})
		},
	}), holdTime*time.Second, ledger)
}
