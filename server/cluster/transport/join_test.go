package transport_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

// network is some servers that crash, and whose messages are lost, repeated and late, as a seed
// decides.
type network struct {
	random   *rand.Rand
	nodes    []*transport.Node
	engines  []*engine
	loss     float64
	late     []func()                 // messages that arrive some time
	busy     map[*transport.Node]bool // in a step
	errs     []error
	ctx      context.Context //nolint:containedctx // the test's
	clusters [][]string
}

// engine is a peer.Cluster. Its members learn of changes late, by learn.
type engine struct {
	network *network
	at      int
	in      []transport.Server
	leader  string
}

// ready is the state of a store that has nothing to read.
var ready = func() <-chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

var errLost = errors.New("lost")

func newNetwork(t *testing.T, seed uint64, n, expect int) *network {
	t.Helper()
	w := &network{ctx: t.Context(), busy: map[*transport.Node]bool{}, random: rand.New(rand.NewPCG(seed, 0)), loss: 0.1 * float64(seed%6)}
	var addresses []string
	for i := range n {
		addresses = append(addresses, fmt.Sprintf("10.0.0.%d:7401", i+1))
	}
	for i := range n {
		q := &engine{network: w, at: i}
		node := &transport.Node{ID: fmt.Sprintf("srv-%d.00000001", i+1), Address: addresses[i], Expect: expect, Cluster: q, Targets: addresses}
		node.Send = func(to transport.Member, call func(*transport.Node) error) error { return w.send(to, call) }
		node.Boot()
		w.nodes, w.engines = append(w.nodes, node), append(w.engines, q)
	}
	return w
}

func (w *network) send(to transport.Member, call func(*transport.Node) error) error {
	i := slices.IndexFunc(w.nodes, func(s *transport.Node) bool { return s.Address == to.Address })
	if i < 0 {
		return errLost
	}
	w.meanwhile()
	defer w.meanwhile()
	if w.random.Float64() < w.loss {
		if w.random.IntN(3) == 0 && len(w.late) < 8 {
			w.late = append(w.late, func() { _ = call(w.nodes[i]) }) // it arrives too late
		}
		return errLost
	}
	err := call(w.nodes[i])
	if w.random.Float64() < w.loss {
		return errLost // the answer is
	}
	return err
}

func (q *engine) Serve(context.Context, []byte) ([]byte, error) { return nil, store.ErrNoLeader }
func (q *engine) Opened() <-chan struct{}                       { return ready }
func (q *engine) Member() bool                                  { return len(q.in) > 0 }
func (q *engine) Servers() []transport.Server                   { return q.in }
func (q *engine) Leader() (id, address string)                  { return q.leader, "" }
func (q *engine) Changed() <-chan struct{}                      { return nil }
func (q *engine) Removed()                                      {}

func (q *engine) Found(_ context.Context, members []transport.Member) error {
	if len(q.in) > 0 {
		return errors.New("it has a state")
	}
	if q.network.random.IntN(4) == 0 {
		return errors.New("it crashed before")
	}
	q.network.meanwhile()
	if len(q.in) > 0 {
		return errors.New("it has a state")
	}
	var ids []string
	for _, m := range members {
		q.in = append(q.in, transport.Server{ID: m.ID, Address: m.Address, Voter: true})
		ids = append(ids, m.ID)
	}
	q.leader = members[0].ID
	q.network.clusters = append(q.network.clusters, ids)
	return nil
}

// Add takes a server on any member: it engines for the leader.
func (q *engine) Add(_ context.Context, id, address string, voter bool) error {
	if len(q.in) == 0 {
		return store.ErrNoLeader
	}
	q.in = slices.Clone(q.in)
	if i := slices.IndexFunc(q.in, func(s transport.Server) bool { return s.ID == id }); i >= 0 {
		q.in[i].Address = address
	} else {
		q.in = append(q.in, transport.Server{ID: id, Address: address, Voter: voter})
	}
	return nil
}

// learn has a member tell another one of the cluster, as a leader does.
func (w *network) learn() {
	from := w.engines[w.random.IntN(len(w.engines))]
	for _, s := range from.in {
		to := w.engines[slices.IndexFunc(w.nodes, func(node *transport.Node) bool { return node.ID == s.ID })]
		if w.random.Float64() < w.loss || to == from {
			continue
		}
		for _, known := range from.in {
			if !slices.ContainsFunc(to.in, func(s transport.Server) bool { return s.ID == known.ID }) {
				to.in = append(slices.Clone(to.in), known)
			}
		}
		to.leader = from.leader
	}
}

// meanwhile does something else in the middle of a server's step.
func (w *network) meanwhile() {
	if len(w.busy) < 3 && w.random.IntN(8) == 0 {
		w.act()
	}
}

// act is one step of the schedule.
func (w *network) act() {
	node := w.nodes[w.random.IntN(len(w.nodes))]
	switch w.random.IntN(8) {
	case 0:
		if !w.busy[node] {
			node.Boot() // it crashed, and knows what it has kept
		}
	case 1:
		w.learn()
	case 2, 3:
		if len(w.late) > 0 {
			i := w.random.IntN(len(w.late))
			message := w.late[i]
			w.late = slices.Delete(w.late, i, i+1)
			message()
		}
	default:
		if w.busy[node] {
			return
		}
		w.busy[node] = true
		_, err := node.Step(w.ctx)
		delete(w.busy, node)
		w.errs = append(w.errs, err)
	}
}

// TestNeverTwoClusters tries schedules of loss, delay and crashes: there is never a
// second cluster, and with a network that works again everybody is in the first.
func TestNeverTwoClusters(t *testing.T) {
	type shape struct{ servers, expect int }
	for _, s := range []shape{{3, 3}, {4, 3}, {5, 3}, {5, 5}, {6, 3}, {7, 3}, {7, 5}} {
		t.Run(fmt.Sprintf("%d of %d", s.expect, s.servers), func(t *testing.T) {
			founded := 0
			for seed := range check.Quick[uint64](20, 120) {
				w := newNetwork(t, seed, s.servers, s.expect)
				for range 150 {
					w.act()
				}
				if len(w.clusters) == 1 {
					founded++
				}
				w.loss = 0
				member := func(q *engine) bool { return q.Member() }
				for i := 0; i < 5000 && !all(w.engines, member); i++ {
					w.act()
				}
				if err := errors.Join(w.errs...); err != nil {
					t.Fatalf("seed %d: %v", seed, err)
				}
				if len(w.clusters) != 1 {
					t.Fatalf("seed %d: %d clusters: %v", seed, len(w.clusters), w.clusters)
				}
				if !all(w.engines, member) {
					var waits []string
					for _, node := range w.nodes {
						text, _ := node.Step(t.Context())
						waits = append(waits, node.ID+": "+text+fmt.Sprintf(" %+v", node.Kept))
					}
					t.Fatalf("seed %d: a server is left out:\n%s", seed, strings.Join(waits, "\n"))
				}
				if got := w.clusters[0]; len(got) != s.expect {
					t.Fatalf("seed %d: founded with %v", seed, got)
				}
			}
			if founded == 0 {
				t.Error("no schedule founded a cluster over a bad network: the test shows nothing")
			}
		})
	}
}

// TestRejoin has a member without a leader: it asks to be taken again only where a
// leader is, and this server is not.
func TestRejoin(t *testing.T) {
	for _, test := range []struct {
		name        string
		leads, has  bool
		at          string
		wantAdded   bool
		wantWaiting string
	}{
		{"the others have no leader either", false, false, "10.0.0.1:7401", false, ""},
		{"it is known, and just not reached", true, true, "10.0.0.1:7401", false, ""},
		{"it was removed", true, false, "10.0.0.1:7401", true, "the leader, srv-2.00000001, which is adding this server"},
		{"it has moved", true, true, "10.0.0.9:7401", true, "the leader, srv-2.00000001, which is adding this server"},
	} {
		w := newNetwork(t, 0, 3, 3)
		for i, q := range w.engines {
			for j, node := range w.nodes {
				if j != 0 || i == 0 || test.has {
					q.in = append(q.in, transport.Server{ID: node.ID, Address: node.Address, Voter: true, Leader: i != 0 && j == 1 && test.leads})
				}
			}
		}
		w.nodes[0].Address = test.at
		w.nodes[0].Boot()
		w.engines[1].leader = w.nodes[1].ID
		before := len(w.engines[1].in)
		if got := w.nodes[0].Rejoin(t.Context()); got != test.wantWaiting {
			t.Errorf("%s: it waits for %q, want %q", test.name, got, test.wantWaiting)
		}
		if added := len(w.engines[1].in) > before || w.engines[1].in[0].Address == test.at && test.at != "10.0.0.1:7401"; added != test.wantAdded {
			t.Errorf("%s: added is %t", test.name, added)
		}
	}
}

func all[T any](items []T, ok func(T) bool) bool {
	return !slices.ContainsFunc(items, func(i T) bool { return !ok(i) })
}
