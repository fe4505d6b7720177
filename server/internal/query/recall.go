package query

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/state"
)

const (
	// recent is the maximum age of a window for which only the hosts that currently run or call a service are queried. Older traffic may be
	// on any host.
	recent = 2 * time.Minute
	// recentTimeout is how long hosts have to respond for a recent window. Guards and alerts wait for the result.
	recentTimeout = 1500 * time.Millisecond
	// relayTimeout is the extra time allowed for going through another server.
	relayTimeout = 700 * time.Millisecond
	// maxWaitingText limits the total length of the strings in a flow.WaitingGroup.
	maxWaitingText = 1024
	// rowsPerHost is each host's share of RowLimit. Hosts that run the same services share most of their rows.
	rowsPerHost = 400
)

// RowLimit returns how many distinct rows a server keeps for one Scan. It grows with the fleet.
func RowLimit(s *state.Snapshot) int { return max(tally.MaxRows, rowsPerHost*state.Leases.Len(s)) }

// Recalled is the merged traffic history of the queried hosts.
type Recalled struct {
	Table tally.Table `json:"-"`
	// Truncated is set if a server had no room for all rows.
	Truncated bool `json:"truncated,omitempty"`
	// Unrelayed counts the hosts that are omitted because their server timed out.
	Unrelayed int `json:"-"`
	// Answered holds the hosts that responded, and Failed the reason for each queried host that didn't.
	Answered map[string]tally.Remark `json:"answered"`
	Failed   map[string]string       `json:"failed"`
	// Late holds the hosts in Failed that timed out.
	Late map[string]bool `json:"late"`
	// Spared lists the connected hosts that the query doesn't apply to.
	Spared []string `json:"spared"`
}

// Waiting returns the waiting requests that the hosts reported. Both proxies report a request; see flow.MergeWaiting.
func (r Recalled) Waiting() []flow.WaitingGroup {
	var groups []flow.WaitingGroup
	for _, remark := range r.Answered {
		groups = append(groups, remark.Waiting...)
	}

	return groups
}

func isRecent(q tally.Question) bool { return q.Now.Sub(q.Since) <= recent }

func timeoutFor(q tally.Question) time.Duration {
	if isRecent(q) {
		return recentTimeout
	}
	return answerTimeout
}

// Recall queries the traffic history of the hosts of all servers. The result omits hosts that are disconnected or whose server doesn't
// respond.
func (s *Querier) Recall(ctx context.Context, q tally.Question) (Recalled, error) {
	merger := tally.NewMerger(tally.MaxRows)
	q.MaxRows = tally.MaxRows

	all, err := s.Scan(ctx, q, merger.Sink)
	all.Table = merger.Table()
	all.Truncated = all.Truncated || merger.Truncated()

	return all, err
}

// Scan is like Recall, but passes the rows to sink instead of merging them into a table, which costs much less. Keys may
// repeat. sink and its functions are called by one goroutine at a time. q.MaxRows defaults to RowLimit.
func (s *Querier) Scan(ctx context.Context, q tally.Question, sink tally.Sink) (Recalled, error) {
	q.MaxRows = cmp.Or(q.MaxRows, RowLimit(s.config.State.Snapshot()))
	q.Binary = true
	query, err := encodeForPeers(ctx, q.Query())
	if err != nil {
		return Recalled{}, fmt.Errorf("query the hosts: %w", err)
	}
	overtime := overtimeFor(state.Leases.Len(s.config.State.Snapshot()))
	away, cancel := WithElasticTimeout(ctx, timeoutFor(q)+overtime+relayTimeout) // only an elastic query extends it
	defer cancel()
	peers, busy := s.config.Peers(), state.Leaseholders(s.config.State.Snapshot())
	answers := make([]relayed, len(peers))
	var group sync.WaitGroup
	for i, p := range peers {
		if busy[p.Name] { // a dead server causes no delay once its agents have moved
			group.Go(func() { answers[i] = askPeer(away, p, query) })
		}
	}
	all, err := s.recallLocal(ctx, q, sink)
	group.Wait()
	if err != nil {
		return all, err
	}
	for i, answer := range answers {
		answer.addTo(&all, sink)
		if answer.timedOut {
			all.Unrelayed += countHosts(s.config.State.Snapshot(), peers[i].Name)
		}
	}
	for node := range all.Answered {
		delete(all.Failed, node) // it has moved to another server
		delete(all.Late, node)
	}
	if cause := context.Cause(ctx); errors.Is(cause, context.DeadlineExceeded) {
		return all, cause // an elastic timeout would look like a cancellation
	}
	return all, ctx.Err()
}

// countHosts returns the number of hosts that are connected to a server.
func countHosts(snapshot *state.Snapshot, server string) (count int) {
	for _, lease := range state.Leases.All(snapshot) {
		if lease.Value.Server == server && !lease.Value.Lost {
			count++
		}
	}

	return count
}

// scanTables scans both tables of a response.
func scanTables(scanner *tally.Scanner, a *flow.Answer, route func(*tally.Key) tally.RowFunc) error {
	if err := scanner.Scan(a.Table, route); err != nil {
		return err
	}
	return scanner.Scan(a.TCPTable, route)
}

// recollection accumulates the hosts' responses as they arrive.
type recollection struct {
	question tally.Question
	filter   *flow.Filter
	sink     tally.Sink // used with mu held

	mu      sync.Mutex
	scanner tally.Scanner
	node    string                         // whose response is being scanned
	routes  map[[2]spiffe.ID]tally.RowFunc // of valid pairs
	sum     Recalled
	closed  bool
}

// route returns the function for the rows of a pair, which is nil if the question isn't about them.
func (r *recollection) route(source, destination spiffe.ID) (each tally.RowFunc, valid bool) {
	pair := [2]spiffe.ID{source, destination}
	if each, known := r.routes[pair]; known {
		return each, true
	}

	switch {
	case pair != [2]spiffe.ID{} && !validPair(source, destination):
		return nil, false
	case r.question.By == flow.ByTime:
		each = r.normalized(r.sink(spiffe.ID{}, spiffe.ID{}))
	case r.filter.Between(source, destination):
		each = r.normalized(r.sink(source, destination))
	}

	if len(r.routes) < tally.MaxRows {
		r.routes[pair] = each
	}

	return each, true
}

// normalized returns a function that sets the fields that aren't the host's to choose, and then calls each.
func (r *recollection) normalized(each tally.RowFunc) tally.RowFunc {
	if each == nil {
		return nil
	}

	return func(k *tally.Key, v *tally.Value) {
		if r.question.By == flow.ByTime {
			k.Call = flow.Call{}
		} else if k.IsCut() || k.IsFromPeer() {
			k.Node = r.node
		}

		each(k, v)
	}
}

func validPair(source, destination spiffe.ID) bool {
	return source.Valid() == nil && destination.Valid() == nil && destination.Kind == spiffe.KindService
}

func (s *Querier) recallLocal(ctx context.Context, q tally.Question, sink tally.Sink) (Recalled, error) {
	a, err := newPendingQuery(ctx, q.Query())
	if err != nil {
		return Recalled{}, err
	}
	r := &recollection{question: q, filter: a.filter, sink: sink, routes: map[[2]spiffe.ID]tally.RowFunc{}, sum: Recalled{
		Answered: map[string]tally.Remark{}, Failed: map[string]string{}, Late: map[string]bool{},
	}}
	a.recollection = r
	whom := flow.Query{}
	if isRecent(q) {
		whom = a.query
	}
	connected := s.config.Connected() // read first: a host that connects later isn't queried, and must not be listed as spared
	settling := s.config.Settling()
	nodes := s.concerned(whom)
	for _, node := range settling {
		nodes[node] = true
	}
	ctx, release, err := s.watchers.slots.Acquire(ctx)
	if err != nil {
		return Recalled{}, tooManyQueries(err)
	}
	defer release()
	id := s.watchers.begin(a, nodes)
	s.watchers.await(ctx, a, timeoutFor(q), overtimeFor(len(nodes)))
	s.watchers.finish(id, a)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true
	for _, node := range connected {
		if _, answered := r.sum.Answered[node]; !nodes[node] {
			r.sum.Spared = append(r.sum.Spared, node)
		} else if !answered && r.sum.Failed[node] == "" {
			r.sum.Failed[node], r.sum.Late[node] = timedOut, true
		}
	}
	return r.sum, preemption(ctx)
}

// recollect accumulates the parts of a node's response that the node is allowed to report, like filterAnswer.
func (s *Querier) recollect(snapshot *state.Snapshot, node string, a *pendingQuery, piece *flow.Answer) {
	r := a.recollection
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return
	}
	if _, again := r.sum.Answered[node]; again {
		return
	}
	var remark tally.Remark
	if json.Unmarshal(piece.Detail, &remark) != nil {
		r.sum.Failed[node] = short(piece.Error)
		return
	}
	mine := s.witnesses(snapshot, node)

	r.node = node
	err := scanTables(&r.scanner, piece, func(k *tally.Key) tally.RowFunc {
		if nameless := k.Source.IsZero() && k.Destination.IsZero(); nameless || mine(k.Own(), k.Source) {
			if each, valid := r.route(k.Source, k.Destination); valid {
				return each
			}
		}

		remark.Inexact = "counts for services that it is not allowed to run are omitted"

		return nil
	})
	if err != nil {
		remark.Missing, remark.MissingCode = err.Error(), flow.ErrorOther
	}

	waiting := slices.DeleteFunc(remark.Waiting, func(g flow.WaitingGroup) bool {
		authorized := mine(g.Own(), g.Source) && validPair(g.Source, g.Destination)
		oversized := len(g.Direction)+len(g.Port)+len(g.Method)+len(g.Path)+len(g.Node)+len(g.Instance) > maxWaitingText

		return !authorized || oversized || !r.question.WantsWaiting()
	})

	r.sum.Answered[node] = tally.Remark{
		Waiting: r.question.SelectWaiting(node, waiting),
		Missing: short(remark.Missing), MissingCode: causes.QueryCode(remark.MissingCode, remark.Missing), Inexact: short(remark.Inexact),
	}
}

// speaksFor returns a function that reports whether a node may report on behalf of a service's proxy.
func (s *Querier) speaksFor(snapshot *state.Snapshot, name string) func(spiffe.ID) bool {
	node, ok := state.Nodes.Get(snapshot, name)
	return memoize(func(id spiffe.ID) bool {
		service := flow.Service(id)
		return ok && node.Err == nil && id.TrustDomain == s.config.TrustDomain && !service.IsZero() &&
			(node.Value.MayRun(service) || snapshot.Runs(name, service))
	})
}

func memoize(test func(spiffe.ID) bool) func(spiffe.ID) bool {
	verdicts := map[spiffe.ID]bool{}
	return func(id spiffe.ID) bool {
		verdict, known := verdicts[id]
		if !known {
			verdict = test(id)
			verdicts[id] = verdict
		}
		return verdict
	}
}

func short(text string) string { return text[:min(len(text), flow.MaxCause)] }

// witnesses returns a function that reports whether a node may report calls from source as seen by own's proxy.
func (s *Querier) witnesses(snapshot *state.Snapshot, node string) func(own, source spiffe.ID) bool {
	speaksFor := s.speaksFor(snapshot, node)
	direct := memoize(func(id spiffe.ID) bool {
		return id.TrustDomain == s.config.TrustDomain && snapshot.DirectEgress(flow.Service(id)) != nil
	})
	return func(own, source spiffe.ID) bool { return speaksFor(own) || speaksFor(source) && direct(own) }
}
