package alert

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

var errTooMuchHistory = errors.New("the traffic history is too large to evaluate")

// histories holds the history of each service.
type histories map[catalog.Name]history

func (all histories) of(service catalog.Name) history {
	if all[service] == nil {
		all[service] = history{}
	}

	return all[service]
}

// historyQuestion returns the question for a time range that the caller has aligned with the hosts' buckets.
func historyQuestion(by flow.View, since, until, now time.Time, step time.Duration) tally.Question {
	return tally.Question{
		Window: flow.Window{By: by, Since: since.UTC(), Until: until.UTC(), Step: catalog.Duration(step)},
		Now:    now.UTC(), TCP: by == flow.ByCall, ClientErrors: true,
	}
}

// A historyReader arranges the rows of one query by service.
type historyReader struct {
	question tally.Question
	pairs    map[pair]*pairHistory
	// Beyond half of maxSteps, further endpoints are counted together. At maxSteps, rows are dropped.
	steps, maxSteps int
}

// A pairHistory is the traffic between two services, as each proxy counted it.
type pairHistory struct{ caller, destination sideHistory }

type sideHistory map[stepKey]*step

func (h sideHistory) total() (sum outcomes) {
	for _, s := range h {
		sum.add(&s.outcomes)
	}

	return sum
}

type stepKey struct {
	// target is a method and a path, or a node and an instance.
	target [2]string
	start  int64
}

// recallHistories returns the histories of the services in the trust domain. If the question names services, it includes their calls to
// dependencies. It also returns the number of hosts that responded.
func (w *trendWatcher) recallHistories(ctx context.Context, hosts Hosts, q tally.Question) (histories, int, error) {
	r := historyReader{question: q, pairs: map[pair]*pairHistory{}, maxSteps: w.maxRows}

	got, err := hosts.Scan(ctx, q, r.sink)
	if err != nil {
		return nil, 0, err
	}

	if got.Truncated || r.steps >= r.maxSteps {
		w.truncated.Store(true)

		// Missing rows can only mislead a question about all services, whose suspects are checked again.
		if q.Services != nil {
			return nil, 0, errTooMuchHistory
		}
	}

	return r.histories(w.trustDomain), len(got.Answered), nil
}

// sink is a tally.Sink.
func (r *historyReader) sink(from, to spiffe.ID) tally.RowFunc {
	if to.IsZero() || r.steps >= r.maxSteps {
		return nil
	}

	between := at(r.pairs, pair{from, to})

	return func(k *tally.Key, v *tally.Value) { r.addRow(sideOf(k, &between.caller, &between.destination), k, v) }
}

func (r *historyReader) addRow(side *sideHistory, k *tally.Key, v *tally.Value) {
	if r.steps >= r.maxSteps {
		return
	}

	s := r.stepOf(side, k)
	s.addRow(k, v)
	s.first = min(cmp.Or(s.first, v.First), v.First)

	if k.Status >= 400 {
		if s.statuses == nil {
			s.statuses = map[uint16]uint64{}
		}
		s.statuses[k.Status] += v.Requests
	}
}

func (r *historyReader) stepOf(side *sideHistory, k *tally.Key) *step {
	key := stepKey{[2]string{k.Method, k.Path}, r.question.Since.Unix()}
	end := r.question.Until.Unix()
	if length := int64(r.question.Step.Std() / time.Second); length > 0 {
		key.start, end = k.Time, min(k.Time+length, end)
	}

	switch {
	case r.question.By == flow.ByInstance:
		key.target = [2]string{k.Node, k.Instance}
	case r.steps >= r.maxSteps/2 && (*side)[key] == nil:
		key.target = [2]string{}
	}

	s := (*side)[key]
	if s == nil {
		if *side == nil {
			*side = sideHistory{}
		}
		s = &step{start: key.start, end: end}
		(*side)[key] = s
		r.steps++
	}

	return s
}

// experienced returns the steps of the side that describes the traffic better; see the function of that name.
func (p *pairHistory) experienced() sideHistory {
	c, d := p.caller.total(), p.destination.total()
	rejected := c[openedSessions] > 0 && d.unsuccessful() > c.unsuccessful() && d[openedSessions] < c[allCalls]
	if rejected || c[allCalls]+c[timedResponses] == 0 {
		return p.destination
	}

	return p.caller
}

func (r *historyReader) histories(trustDomain string) histories {
	all, attempts := histories{}, r.question.By == flow.ByInstance

	for p, between := range r.pairs {
		for key, s := range between.experienced() {
			in := part{caller: p.from, method: key.target[0], path: key.target[1]}
			if attempts {
				in = part{node: key.target[0], instance: key.target[1]}
			} else {
				s.outcomes[silentSessions] = s.outcomes[openedSessions] - min(s.outcomes[timedResponses], s.outcomes[openedSessions])
			}

			if p.to.TrustDomain == trustDomain && (!attempts || in.node != "") {
				h := all.of(flow.Service(p.to))
				h[in] = withStep(h[in], s)
			}
			if p.from.TrustDomain == trustDomain && !attempts && r.question.Services != nil && p.from != p.to {
				h, out := all.of(flow.Service(p.from)), part{dependency: p.to}
				h[out] = withStep(h[out], s)
			}
		}
	}

	return all
}

// withStep adds a step to sorted steps. A merged step loses some status codes, which are only read for the parts that need no merging.
func withStep(steps []step, s *step) []step {
	i, found := slices.BinarySearchFunc(steps, s.start, func(other step, start int64) int { return cmp.Compare(other.start, start) })
	if !found {
		return slices.Insert(steps, i, *s)
	}

	steps[i].add(&s.outcomes)
	steps[i].first = min(steps[i].first, s.first)

	return steps
}
