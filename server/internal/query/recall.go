package query

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/fair"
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
)

// Recalled is the merged traffic history of the queried hosts.
type Recalled struct {
	Table tally.Table `json:"-"`
	// Truncated is set if another server had no room for all of its hosts' rows.
	Truncated bool `json:"-"`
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
	table := tally.Table{}
	all, err := s.Scan(ctx, q, table.Add)
	all.Table = table

	return all, err
}

// Scan is like Recall, but passes the rows to each instead of merging them into a table, which costs much less. Keys may repeat. each is
// called by one goroutine at a time, and must not retain its arguments.
func (s *Querier) Scan(ctx context.Context, q tally.Question, each func(*tally.Key, *tally.Value)) (Recalled, error) {
	owned := q.Query()
	owned.Owner = fair.OwnerOf(ctx)
	query, err := json.Marshal(owned)
	if err != nil {
		return Recalled{}, fmt.Errorf("query the hosts: %w", err)
	}
	overtime := overtimeFor(state.Leases.Len(s.config.State.Snapshot()))
	away, cancel := context.WithTimeout(ctx, timeoutFor(q)+overtime+relayTimeout)
	defer cancel()
	peers, busy := s.config.Peers(), state.Leaseholders(s.config.State.Snapshot())
	answers := make([]flow.Answer, len(peers))
	var group sync.WaitGroup
	for i, p := range peers {
		if busy[p.Name] { // a dead server causes no delay once its agents have moved
			group.Go(func() {
				_ = p.Ask(away, query, func(raw []byte) error { return json.Unmarshal(raw, &answers[i]) }) // on failure, its hosts are omitted
			})
		}
	}
	all, err := s.recallLocal(ctx, q, each)
	group.Wait()
	if err != nil {
		return all, err
	}
	for _, a := range answers {
		var one Recalled
		rows := 0
		counted := func(k *tally.Key, v *tally.Value) {
			rows++
			each(k, v)
		}
		if json.Unmarshal(a.Detail, &one) == nil && scanTables(&a, counted) == nil {
			all.Truncated = all.Truncated || rows >= tally.MaxRows
			for node, remark := range one.Answered {
				remark.MissingCode = causes.QueryCode(remark.MissingCode, remark.Missing)
				all.Answered[node] = remark
			}
			maps.Copy(all.Late, causes.LateHosts(one.Late, one.Failed))
			maps.Copy(all.Failed, one.Failed)
			all.Spared = append(all.Spared, one.Spared...)
		}
	}
	for node := range all.Answered {
		delete(all.Failed, node) // it has moved to another server
		delete(all.Late, node)
	}
	return all, ctx.Err()
}

// scanTables is tally.Scan for both tables of a response.
func scanTables(a *flow.Answer, each func(*tally.Key, *tally.Value)) error {
	if err := tally.Scan(a.Table, each); err != nil {
		return err
	}
	return tally.Scan(a.TCPTable, each)
}

// serveRecall handles another server's Recall.
func (s *Querier) serveRecall(ctx context.Context, query flow.Query, emit func([]byte) error) error {
	q, err := tally.DetailOf[tally.Question](query)
	if err != nil {
		return err
	}
	table := tally.Table{}
	all, err := s.recallLocal(ctx, q, table.Add)
	if err != nil {
		return err
	}
	detail, _ := json.Marshal(all) // marshaling strings can't fail
	raw, err := json.Marshal(flow.Answer{Table: table.Encode(), TCPTable: table.EncodeTCP(), Detail: detail})
	if err != nil {
		return fmt.Errorf("encode a response: %w", err)
	}
	return emit(raw)
}

// recollection accumulates the hosts' responses as they arrive.
type recollection struct {
	question tally.Question
	each     func(*tally.Key, *tally.Value) // called with mu held

	mu     sync.Mutex
	sum    Recalled
	closed bool
}

func (s *Querier) recallLocal(ctx context.Context, q tally.Question, each func(*tally.Key, *tally.Value)) (Recalled, error) {
	a, err := newPendingQuery(ctx, q.Query())
	if err != nil {
		return Recalled{}, err
	}
	r := &recollection{question: q, each: each, sum: Recalled{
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
	select {
	case <-a.done:
	case <-time.After(timeoutFor(q)):
		s.watchers.awaitBacklog(ctx, a, overtimeFor(len(nodes)))
	case <-ctx.Done():
	}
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
		if causes.QueryCode(piece.ErrorCode, piece.Error) == flow.ErrorInvalidQuery {
			r.sum.Failed[node] = "its agent is too old to record traffic history"
		}
		return
	}
	mine, valid := s.witnesses(snapshot, node), memoize(func(id spiffe.ID) bool { return id.Valid() == nil })

	// Consecutive rows are usually about the same services, and comparing identities is cheaper than hashing them. Rows without any are allowed.
	var checked [3]spiffe.ID
	allowed := true

	err := scanTables(piece, func(k *tally.Key, v *tally.Value) {
		if ids := [3]spiffe.ID{k.Own(), k.Source, k.Destination}; ids != checked {
			nameless := k.Source.IsZero() && k.Destination.IsZero()
			checked = ids
			allowed = nameless || mine(k.Own(), k.Source) && valid(k.Source) && valid(k.Destination) && k.Destination.Kind == spiffe.KindService
		}

		switch {
		case !allowed:
			remark.Inexact = "counts for services that it is not allowed to run are omitted"
			return
		case r.question.By == flow.ByTime:
			k.Call = flow.Call{}
		case !a.filter.Between(k.Source, k.Destination):
			return
		case k.IsCut():
			k.Node = node
		}
		r.each(k, v)
	})
	if err != nil {
		remark.Missing, remark.MissingCode = err.Error(), flow.ErrorOther
	}

	waiting := slices.DeleteFunc(remark.Waiting, func(g flow.WaitingGroup) bool {
		authorized := mine(g.Own(), g.Source) && valid(g.Source) && valid(g.Destination) && g.Destination.Kind == spiffe.KindService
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
