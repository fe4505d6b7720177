package alert_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A fleet has a real state and real queriers, and stand-ins for the agents and the network. There are as many services
// as hosts. Each service calls the next two, and each caller spreads its calls over three instances.
type fleet struct {
	hosts, perHost int
	// disturb, if set, returns the share of failed calls and the extra latency of a row.
	disturb func(k *tally.Key, end time.Time) (float64, time.Duration)
	// delay, if set, runs before a server reads a host's response.
	delay func(host int)

	state   *state.State
	servers []*query.Querier
	peers   []query.Peer
	// generated counts the responses that weren't cached.
	generated atomic.Int64
	// canceled counts the responses that a server stopped waiting for.
	canceled atomic.Int64
}

func (f *fleet) service(n int) spiffe.ID { return id(fmt.Sprint("service-", (n+f.hosts)%f.hosts)) }

// instanceSpacing is the distance between the hosts of a service's instances.
const instanceSpacing = 7

func (f *fleet) nodeOf(service, instance int) string {
	return fmt.Sprint("vm-", (service+instance*instanceSpacing)%f.hosts)
}

func (f *fleet) serviceOn(host, instance int) int {
	return (host + instance*instanceSpacing*(f.hosts-1)) % f.hosts
}

// start registers the hosts, and connects them to so many servers.
func (f *fleet) start(tb testing.TB, servers int) {
	tb.Helper()

	log := slog.New(slog.DiscardHandler)
	f.state = state.New(store.NewMemory(), log)
	go f.state.Run(tb.Context()) //nolint:errcheck // it ends with the test

	connected := make([][]string, servers)
	for i := range servers {
		name := fmt.Sprint("s", i)
		server := query.New(query.Config{
			Server: name, TrustDomain: trustDomain, State: f.state, Log: log,
			Peers:       func() []query.Peer { return slices.Concat(f.peers[:i], f.peers[i+1:]) },
			CheckQuorum: func() error { return nil },
			Connected:   func() []string { return connected[i] },
			Settling:    func() []string { return nil },
		})
		f.servers = append(f.servers, server)
		f.peers = append(f.peers, query.Peer{Name: name, Ask: server.ServeAsk})
	}

	for host := range f.hosts {
		node, server := f.nodeOf(host, 0), host%servers
		connected[server] = append(connected[server], node)
		f.update(tb, func(tx *state.Tx) { f.register(tb, tx, host, f.peers[server].Name) })

		ready := make(chan struct{})
		agent := &fleetAgent{
			fleet: f, host: host, context: tb.Context, ready: sync.OnceFunc(func() { close(ready) }),
			queries: make(chan *meshpb.WatchQuery, 64), cache: map[string][]byte{},
		}
		go func() {
			_ = f.servers[server].ServeAgent(tb.Context(), agent, node, func(state.Reader) error { return nil })
		}()
		<-ready
	}
}

func (f *fleet) update(tb testing.TB, write func(*state.Tx)) {
	tb.Helper()

	_, err := f.state.Update(tb.Context(), func(tx *state.Tx) error {
		write(tx)
		return nil
	})
	check.NoError(tb, err)
}

func (f *fleet) register(tb testing.TB, tx *state.Tx, host int, server string) {
	tb.Helper()

	const address = "192.0.2.1:7443"

	node := catalog.Node{Name: f.nodeOf(host, 0), Services: []string{"*"}}
	check.NoError(tb, state.Nodes.Put(tx, node.Name, node))
	check.NoError(tb, state.Leases.Put(tx, node.Name, catalog.Lease{Server: server}))
	check.NoError(tb, state.NodeStatuses.Put(tx, node.Name, catalog.NodeStatus{Address: address}))

	for i := range f.perHost {
		name := f.service(f.serviceOn(host, i)).Name
		definition := catalog.Definition{Name: name, ID: name, Namespace: catalog.DefaultNamespace, Port: 80}
		instance, status := definition.Instance(node.Name, address), catalog.InstanceStatus{Health: catalog.HealthPassing}
		check.NoError(tb, state.Instances.Put(tx, instance.Key(), instance))
		check.NoError(tb, state.InstanceStatuses.Put(tx, instance.Key(), status))
		if i == 0 {
			check.NoError(tb, state.Services.Put(tx, definition.Ref(), definition.Service()))
		}
	}
}

// detector returns the detector of a leader that has just started.
func (f *fleet) detector() alert.Detector {
	return alert.Analyze(alert.Mesh{
		TrustDomain: trustDomain, State: f.state.Snapshot,
		Hosts:  func() alert.Hosts { return f.servers[0] },
		Events: func(func(*client.TimelineEvent) bool) []*client.TimelineEvent { return nil },
		Used:   func(time.Time) iter.Seq2[spiffe.ID, spiffe.ID] { return maps.All(map[spiffe.ID]spiffe.ID{}) },
	})
}

// A fleetAgent is a stand-in for an agent's query stream.
type fleetAgent struct {
	meshpb.Mesh_WatchServer

	fleet   *fleet
	host    int
	context func() context.Context
	ready   func()
	queries chan *meshpb.WatchQuery
	// cache keeps the agent's work out of a benchmark.
	cache map[string][]byte
}

func (a *fleetAgent) Context() context.Context { return a.context() }

func (a *fleetAgent) Send(q *meshpb.WatchQuery) error {
	if len(q.GetQuery()) > 0 {
		a.queries <- q
	} else {
		a.fleet.canceled.Add(1)
	}

	return nil
}

func (a *fleetAgent) Recv() (*meshpb.WatchAnswer, error) {
	a.ready()

	select {
	case <-a.context().Done():
		return nil, a.context().Err()
	case asked := <-a.queries:
		if a.fleet.delay != nil {
			a.fleet.delay(a.host)
		}

		return &meshpb.WatchAnswer{Id: asked.GetId(), Answer: slices.Clone(a.respond(asked.GetQuery()))}, nil
	}
}

func (a *fleetAgent) respond(wire []byte) []byte {
	if cached := a.cache[string(wire)]; cached != nil {
		return cached
	}

	var asked struct{ Detail *tally.Question }
	if json.Unmarshal(wire, &asked) != nil || asked.Detail == nil {
		a.cache[string(wire)] = []byte(`{"done":true}`)
		return a.cache[string(wire)]
	}

	// The totals of steady traffic depend only on the length of the window.
	q, key := *asked.Detail, string(wire)
	if q.Step == 0 && a.fleet.disturb == nil {
		key = fmt.Sprint(q.By, q.Services, flow.Bin(q.Now.Sub(q.Since)/1000)/8)
	}

	if a.cache[key] == nil {
		a.fleet.generated.Add(1)
		answer := flow.Answer{Table: a.traffic(q), Detail: tally.Detail(tally.Remark{}), Done: true}
		a.cache[key] = check.Must(tally.EncodeAnswer(answer))
	}
	a.cache[string(wire)] = a.cache[key]

	return a.cache[key]
}

// traffic returns the host's encoded table for a question. As with a real agent, its rows are in no particular order.
func (a *fleetAgent) traffic(q tally.Question) []byte {
	var table tally.Encoder
	var v tally.Value

	var keys []*tally.Key
	all, selected := a.keys(q.By), check.Must(q.Selector())
	for i := range all {
		if selected(&all[i], &v) {
			keys = append(keys, &all[i])
		}
	}

	since, until := q.Since.Unix(), q.Until.Unix()
	step := cmp.Or(int64(q.Step.Std().Seconds()), until-since)
	random := rand.New(rand.NewPCG(uint64(a.host), 0))
	bins := make([]uint64, flow.Bins)

	for _, row := range random.Perm(len(keys) * int((until-since+step-1)/step)) {
		k, start := keys[row%len(keys)], since+int64(row/len(keys))*step
		end := min(start+step, until)
		if q.Step > 0 {
			k.Time = start
		}

		failing, delay := 0.001, time.Duration(0)
		if a.fleet.disturb != nil {
			failing, delay = a.fleet.disturb(k, time.Unix(end, 0))
		} else if k.Side == tally.Attempt {
			failing = 0 // otherwise, chance would decide which services are examined
		}

		v.First, v.Last, v.Requests = start, end-1, 10*uint64(end-start)
		v.Errors = uint64(failing*float64(v.Requests) + random.Float64())

		clear(bins)
		low, high := flow.Bins, 0
		for range 10 {
			bin := flow.Bin(delay + time.Duration((1+8*random.ExpFloat64())*float64(time.Millisecond)))
			bins[bin] += v.Requests / 10
			low, high = min(low, bin), max(high, bin)
		}
		v.Latency = flow.Sketch{First: low, Counts: bins[low : high+1]}

		table.Add(k, &v)
	}

	return table.Take()
}

func (a *fleetAgent) keys(by flow.View) (keys []tally.Key) {
	f, paths := a.fleet, []string{"/items", "/items/{n}", "/search", "/cart", "/checkout"}
	if by != flow.ByCall {
		paths = paths[:1]
	}

	for i := range f.perHost {
		own := f.serviceOn(a.host, i)
		for _, distance := range []int{1, 2} {
			out := flow.Call{Source: f.service(own), Destination: f.service(own + distance)}
			for n := range 3 {
				node := f.nodeOf(own+distance, (i+n)%f.perHost)
				keys = append(keys, tally.Key{Call: out, Side: tally.Attempt, Node: node, Instance: out.Destination.Name})
			}

			for _, path := range paths {
				out.Method, out.Path = "GET", path
				in := flow.Call{Source: f.service(own - distance), Destination: out.Source, Method: "GET", Path: path}
				keys = append(keys, tally.Key{Call: out, Side: tally.Sent, Class: 2}, tally.Key{Call: in, Class: 2})
			}
		}
	}

	return keys
}
