// Package query sends traffic queries to the agents of all servers, and filters and merges their responses.
package query

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxQueries limits the concurrent queries on one server, which teams share fairly. The admin socket gets queryReserve more, as do the
	// servers' own queries for rollouts and alerts.
	maxQueries, queryReserve = 256, 16
	// answerTimeout is how long hosts have to respond to a query before they are reported as silent.
	answerTimeout = 3 * time.Second
	// askInterval is how often a streaming query checks for additional hosts that it applies to.
	askInterval = time.Second
	// foundTimeout is how long the other hosts have once one has found the requested record. They may have it too, but their responses
	// matter little.
	foundTimeout = 300 * time.Millisecond
)

// maxQueue limits the messages queued for an agent that isn't reading.
const maxQueue = 4 * maxQueries

var errStuck = status.Error(codes.ResourceExhausted, "the agent is not reading its queries")

// ErrTooManyQueries is wrapped by the error returned when too many queries are in progress.
var ErrTooManyQueries = errors.New("too many queries are in progress")

// watchers tracks the nodes that can be queried, and the queries in progress.
type watchers struct {
	slots *fair.Pool

	mu      sync.Mutex
	nodes   map[string]*watcher
	queries map[uint64]*pendingQuery
	seq     uint64
}

// watcher is one agent's Watch. watchers.mu guards queue and responded.
type watcher struct {
	node   string
	queue  []*meshpb.WatchQuery
	work   chan struct{}
	end    context.CancelCauseFunc
	warned bool // accessed only by the receiving goroutine
	// optedIn is set if the agent has discovery turned on.
	optedIn bool
	// responded is when the agent last finished a response.
	responded time.Time
}

// pendingQuery is a query in progress. watchers.mu guards its mutable fields.
type pendingQuery struct {
	query  flow.Query
	filter *flow.Filter
	wire   []byte
	box    *flow.Mailbox
	// recollection collects the responses to flow.Memory.
	recollection *recollection
	// direct collects the responses to flow.Direct.
	direct *directReports
	// oldProxies collects the responses to a hostcommand.Command.
	oldProxies *oldProxyReports
	// Watchers in pending haven't finished responding, and those in starting haven't started.
	asked, pending, starting map[*watcher]struct{}
	problems                 map[string]string // by node
	begun, done, found       chan struct{}
	hasBegun, isDone, isHere bool
	reported                 bool
}

// Peer is a client for another server's ServeAsk.
type Peer struct {
	Name string
	Ask  func(ctx context.Context, query []byte, emit func(answer []byte) error) error
}

// Config holds a Querier's dependencies, all of which are required.
type Config struct {
	Server, TrustDomain string
	State               *state.State
	Log                 *slog.Logger
	Peers               func() []Peer
	Stop                <-chan struct{} // closed when the server stops
	CheckQuorum         func() error    // returns a gRPC error if the server has no quorum
	// Connected returns this server's nodes, and Settling the ones that may not have subscribed to their upstreams yet.
	Connected, Settling func() []string
	// Calls is topic.Hub.Calls.
	Calls func(source, destination catalog.Name, nodes map[string]bool) map[catalog.Name]bool
}

// Querier runs one server's queries. It is safe for concurrent use.
type Querier struct {
	config   Config
	watchers *watchers
}

// New returns a Querier without any agents.
func New(config Config) *Querier { return &Querier{config: config, watchers: newWatchers()} }

func newWatchers() *watchers {
	return &watchers{slots: fair.NewPool(maxQueries, queryReserve), nodes: map[string]*watcher{}, queries: map[uint64]*pendingQuery{}}
}

// settle closes begun once all hosts have started responding, and done once all have finished.
func (a *pendingQuery) settle() {
	if len(a.starting) == 0 && !a.hasBegun {
		a.hasBegun = true
		close(a.begun)
	}
	if len(a.pending) == 0 && !a.isDone && !a.query.Lasting() {
		a.isDone = true
		close(a.done)
	}
}

// put sends the query to the nodes that haven't received it yet. mu must be held.
func (w *watchers) put(id uint64, a *pendingQuery, nodes map[string]bool) {
	for node := range nodes {
		to := w.nodes[node]
		if to == nil {
			continue
		}
		if _, asked := a.asked[to]; asked {
			continue
		}
		a.asked[to], a.pending[to] = struct{}{}, struct{}{}
		if !a.hasBegun {
			a.starting[to] = struct{}{}
		}
		to.send(&meshpb.WatchQuery{Id: id, Query: a.wire})
	}
}

// send queues a message, or closes the stream if the queue is full. watchers.mu must be held.
func (w *watcher) send(q *meshpb.WatchQuery) {
	if len(w.queue) >= maxQueue {
		w.end(errStuck)
		return
	}
	w.queue = append(w.queue, q)
	select {
	case w.work <- struct{}{}:
	default:
	}
}

// askLocal sends a query to the relevant nodes connected to this server: those that run or call the named services. It passes their
// responses to emit, filtered to what each node may report. A streaming query lasts until ctx is done or emit fails; the first piece with
// Caught set signals that the hosts have started. Errors wrap flow.ErrQuery, ErrTooManyQueries or emit's error.
func (s *Querier) askLocal(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error {
	a, err := newPendingQuery(ctx, q)
	if err != nil {
		return err
	}
	ctx, release, err := s.watchers.slots.Acquire(ctx)
	if err != nil {
		return tooManyQueries(err)
	}
	id := s.watchers.begin(a, s.concerned(q))
	defer s.watchers.finish(id, a)
	ended := make(chan struct{})
	var tending sync.WaitGroup
	tending.Go(func() {
		defer close(ended)
		s.awaitAnswers(ctx, id, a)
	})
	err = a.box.Drain(ctx, ended, emit)
	release()
	tending.Wait()
	return cmp.Or(preemption(ctx), err)
}

func tooManyQueries(reason error) error {
	return fmt.Errorf("query the hosts: %w: %w", ErrTooManyQueries, reason)
}

// preemption returns an error if the query of ctx has lost its slot.
func preemption(ctx context.Context) error {
	if cause := context.Cause(ctx); errors.Is(cause, fair.ErrPreempted) {
		return tooManyQueries(cause)
	}
	return nil
}

func newPendingQuery(ctx context.Context, q flow.Query) (*pendingQuery, error) {
	q.Owner = fair.OwnerOf(ctx)
	filter, err := q.Filter()
	if err != nil {
		return nil, fmt.Errorf("query the hosts: %w", err)
	}
	wire, err := json.Marshal(q)
	if err != nil {
		return nil, fmt.Errorf("query the hosts: %w", err)
	}
	return newPendingMessage(q, filter, wire), nil
}

// newPendingMessage returns the state for sending wire to hosts. q and filter select the records of their responses.
func newPendingMessage(q flow.Query, filter *flow.Filter, wire []byte) *pendingQuery {
	return &pendingQuery{
		query: q, filter: filter, wire: wire, box: flow.NewMailbox(q), problems: map[string]string{},
		asked: map[*watcher]struct{}{}, pending: map[*watcher]struct{}{}, starting: map[*watcher]struct{}{},
		begun: make(chan struct{}), done: make(chan struct{}), found: make(chan struct{}),
	}
}

// begin sends a query to nodes, and returns the ID to pass to finish.
func (w *watchers) begin(a *pendingQuery, nodes map[string]bool) uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.seq++
	w.queries[w.seq] = a
	w.put(w.seq, a, nodes)
	a.settle()
	return w.seq
}

// finish cancels a query.
func (w *watchers) finish(id uint64, a *pendingQuery) {
	w.mu.Lock()
	defer w.mu.Unlock()
	delete(w.queries, id)
	for to := range a.pending {
		to.send(&meshpb.WatchQuery{Id: id})
	}
}

// awaitAnswers waits for the hosts to start or finish responding, and sends a streaming query to hosts that become relevant later. It
// returns when no more responses will arrive.
func (s *Querier) awaitAnswers(ctx context.Context, id uint64, a *pendingQuery) {
	if backlogReporter(ctx) != nil && !a.query.Lasting() {
		s.watchers.await(ctx, a, answerTimeout, 0)
		s.watchers.report(a)
		return
	}

	timeout := time.NewTimer(answerTimeout)
	defer timeout.Stop()
	wait := a.begun
	if !a.query.Lasting() {
		wait = a.done
	}
	found := a.found
	for waiting := true; waiting; {
		select {
		case <-wait:
			waiting = false
		case <-timeout.C:
			waiting = false
		case <-found:
			found = nil
			timeout.Reset(foundTimeout)
		case <-ctx.Done():
			return
		}
	}
	s.watchers.report(a)
	if !a.query.Lasting() {
		return
	}
	tick := time.NewTicker(askInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			nodes := s.concerned(a.query)
			s.watchers.mu.Lock()
			s.watchers.put(id, a, nodes)
			s.watchers.mu.Unlock()
		case <-ctx.Done():
			return
		}
	}
}

// report emits how many hosts were queried, and which ones haven't responded.
func (w *watchers) report(a *pendingQuery) {
	w.mu.Lock()
	defer w.mu.Unlock()
	late := a.starting
	if !a.query.Lasting() {
		late = a.pending
	}
	for to := range late {
		if a.isHere {
			break // one host found the record, so the others don't matter
		}
		a.problems[to.node] = timedOut
	}
	a.hasBegun, a.reported = true, true
	a.putHosts()
}

// putHosts reports the hosts that were asked, and their problems. watchers.mu must be held.
func (a *pendingQuery) putHosts() {
	var silent []string
	for _, node := range slices.Sorted(maps.Keys(a.problems)) {
		silent = append(silent, node+": "+a.problems[node])
	}
	a.box.Put(flow.Answer{Caught: true, Hosts: len(a.asked), Silent: silent})
}

// concerned returns the nodes that may have seen what a query asks for.
func (s *Querier) concerned(q flow.Query) map[string]bool {
	if q.Node != "" {
		return map[string]bool{q.Node: true}
	}
	source, destination := s.ownServices(q.Source), s.ownServices(q.Destination)
	nodes := map[string]bool{}
	if source.IsZero() && destination.IsZero() {
		for _, node := range s.config.Connected() {
			nodes[node] = true
		}
		return nodes
	}
	snapshot := s.config.State.Snapshot()
	called := s.config.Calls(source, destination, nodes)
	if !destination.IsZero() {
		clear(called) // it covers them
	}
	called[cmp.Or(destination, source)] = true
	for pattern := range called {
		maps.Copy(nodes, state.NodesOf(snapshot, pattern))
	}
	return nodes
}

// ownServices returns the services in this mesh that a query's valid source or destination names. It returns zero for a service in another
// mesh, which any host may have seen, and which is unrelated to this mesh's service of the same name.
func (s *Querier) ownServices(side string) catalog.Name {
	if id, err := spiffe.Parse(side); err == nil && id.TrustDomain != s.config.TrustDomain {
		return catalog.Name{}
	}
	name, _ := flow.ParseServices(side)
	return name
}

// ServeAgent sends queries to an authenticated node until its stream closes or ctx is done. It calls admit for each response, and closes the
// stream if that fails.
func (s *Querier) ServeAgent(ctx context.Context, wire meshpb.Mesh_WatchServer, node string, admit func(state.Reader) error) error {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	w := &watcher{node: node, work: make(chan struct{}, 1), end: end, optedIn: hasOptedIn(ctx)}
	if older := s.watchers.connect(w); older != nil {
		older.end(rpcerr.Refuse(codes.Aborted, meshpb.ReasonSuperseded, "node %s has opened a newer stream", node))
	}
	defer s.watchers.disconnect(w)
	if err := s.config.CheckQuorum(); err != nil { // quorum may have been lost since authentication
		return err
	}
	go func() { end(s.receiveAnswers(w, wire, admit)) }() // exits when the stream closes, after this function returns
	for {
		select {
		case <-w.work:
		case <-ctx.Done():
			if cause := context.Cause(ctx); status.Code(cause) != codes.Unknown {
				return cause
			}
			return status.FromContextError(wire.Context().Err()).Err()
		case <-s.config.Stop:
			return rpcerr.Refuse(codes.Unavailable, meshpb.ReasonStopping, "the server is stopping: use another one")
		}
		for _, q := range s.watchers.queued(w) {
			if err := wire.Send(q); err != nil {
				return err
			}
		}
	}
}

func (w *watchers) connect(one *watcher) (older *watcher) {
	w.mu.Lock()
	defer w.mu.Unlock()
	older = w.nodes[one.node]
	w.nodes[one.node] = one
	return older
}

// Watchable returns how many nodes have a query stream.
func (s *Querier) Watchable() int {
	s.watchers.mu.Lock()
	defer s.watchers.mu.Unlock()
	return len(s.watchers.nodes)
}

// CloseQueryStreams closes every agent's stream with a gRPC error.
func (s *Querier) CloseQueryStreams(reason error) {
	s.watchers.mu.Lock()
	defer s.watchers.mu.Unlock()
	for _, one := range s.watchers.nodes {
		one.end(reason)
	}
}

func (w *watchers) disconnect(one *watcher) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.nodes[one.node] == one {
		delete(w.nodes, one.node)
	}
	for _, a := range w.queries {
		delete(a.asked, one)
		delete(a.pending, one)
		delete(a.starting, one)
		a.settle()
	}
}

func (w *watchers) queued(one *watcher) []*meshpb.WatchQuery {
	w.mu.Lock()
	defer w.mu.Unlock()
	out := one.queue
	one.queue = nil
	return out
}

// receiveAnswers forwards the node's responses. It never blocks on the requester.
func (s *Querier) receiveAnswers(w *watcher, wire meshpb.Mesh_WatchServer, admit func(state.Reader) error) error {
	for {
		m, err := wire.Recv()
		if err != nil {
			return err
		}
		snapshot := s.config.State.Snapshot()
		if err := admit(snapshot); err != nil {
			return err
		}
		a := s.watchers.find(w, m.GetId())
		if a == nil {
			continue // the query was canceled
		}
		piece, err := tally.DecodeAnswer(m.GetAnswer())
		if err != nil {
			return rpcerr.Refuse(codes.InvalidArgument, meshpb.ReasonBadRequest, "cannot decode a response: %v", err)
		}
		if a.direct != nil {
			a.direct.receive(w, &piece)
		}
		if a.oldProxies != nil {
			a.oldProxies.receive(w.node, &piece)
		}
		if a.recollection != nil {
			s.recollect(snapshot, w.node, a, &piece)
		}
		if refused := s.filterAnswer(snapshot, w, a, &piece); refused > 0 && !w.warned {
			w.warned = true
			s.config.Log.Warn("ignoring records that a node is not allowed to report", slog.String("node", w.node), slog.Int("records", refused))
		}
		s.watchers.answered(w, a, piece)
	}
}

func (w *watchers) find(one *watcher, id uint64) *pendingQuery {
	w.mu.Lock()
	defer w.mu.Unlock()
	a := w.queries[id]
	if a == nil {
		one.responded = time.Now() // responses to canceled queries are part of a backlog too
		return nil
	}
	if _, asked := a.pending[one]; !asked {
		return nil
	}
	return a
}

func (w *watchers) answered(one *watcher, a *pendingQuery, piece flow.Answer) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if piece.Error != "" {
		a.problems[one.node] = short(piece.Error)
		if a.reported && a.query.Lasting() { // as when the host preempts a tap, which must not look like no traffic
			a.putHosts()
		}
	}
	if piece.Caught || piece.Done {
		delete(a.starting, one)
	}
	if piece.Done {
		one.responded = time.Now()
		delete(a.pending, one)
	}
	if a.query.Want == flow.Find && !a.isHere && slices.ContainsFunc(piece.Records, func(r flow.Record) bool { return r.Verdict != flow.Passed }) {
		a.isHere = true
		close(a.found)
	}
	a.box.Put(flow.Answer{Records: piece.Records, Sample: piece.Sample, Dropped: piece.Dropped, Kept: piece.Kept})
	a.settle()
}

// filterAnswer reduces a response to what was requested and what the node may report: traffic that its own proxies saw for services that it
// may run. It returns the number of entries that it dropped as unauthorized.
func (s *Querier) filterAnswer(snapshot *state.Snapshot, w *watcher, a *pendingQuery, piece *flow.Answer) (refused int) {
	if len(piece.Records) == 0 && piece.Sample == nil {
		return 0
	}

	witnesses := s.witnesses(snapshot, w.node)
	mine := func(own, source spiffe.ID) bool {
		may := witnesses(own, source)
		if !may {
			refused++
		}
		return may
	}
	piece.Records = slices.DeleteFunc(piece.Records, func(r flow.Record) bool {
		if own := r.Own(); own.IsZero() {
			// An unauthenticated client on the mesh port, or data that wasn't a valid request.
			if r.Verdict != flow.Refused && r.Verdict != flow.Failed {
				refused++
				return true
			}
		} else if !mine(own, r.Source) {
			return true
		}
		return a.query.Want == flow.Edges || !a.filter.MatchRecord(&r) || r.Time.Before(a.query.Since)
	})
	for i := range piece.Records {
		piece.Records[i].Bound()
		piece.Records[i].Node = w.node
	}
	if piece.Sample != nil {
		piece.Sample.Node = w.node
		piece.Sample.Edges = slices.DeleteFunc(piece.Sample.Edges, func(e flow.Edge) bool {
			// The overflow counter, which aggregates pairs without counters of their own, names no service.
			own := e.Own()
			return !own.IsZero() && !mine(own, e.Source) || !a.filter.Between(e.Source, e.Destination)
		})
		if a.query.Want != flow.Edges {
			piece.Sample = nil
		}
	}
	return refused
}

// timedOut is the reason reported for a host that didn't respond in time.
const timedOut = "no answer"
