package alert

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
)

const (
	// cachePerHost is how long the hosts' responses are cached, per host, so that an open UI uses a fixed share of a CPU.
	cachePerHost = 10 * time.Millisecond
	// maxCacheTime caps the caching time, so that no traffic is missed.
	maxCacheTime = TrafficWindow / 2
	// baselineLag keeps the start of a problem out of its baseline until it is confirmed.
	baselineLag = TrafficWindow * 2 / 3
	// manyLate is the number of late host responses that indicates an overloaded server. If only a few are late, those hosts will get their
	// own alerts.
	manyLate = 10
	// maxFailures limits the records of failed calls, which only supply the reasons for the counted errors.
	maxFailures = 1000
	// maxSuspects limits the services whose time series are examined at once. Every host receives the list.
	maxSuspects = 50
	// historyBudget is the number of instances times the number of steps in a query for a baseline.
	historyBudget = 6000
	// rowsPerPair is the number of rows for a pair of services in a survey.
	rowsPerPair = 2 * steps
)

// Hosts queries the agents of all servers; see query.Querier.
type Hosts interface {
	Recall(context.Context, tally.Question) (query.Recalled, error)
	Scan(context.Context, tally.Question, tally.Sink) (query.Recalled, error)
	Ask(context.Context, flow.Query, func(flow.Answer) error) error
}

// cacheTime returns how long the responses of so many hosts are reused.
func cacheTime(hosts int) time.Duration { return min(time.Duration(hosts)*cachePerHost, maxCacheTime) }

// A survey is the hosts' account of recent traffic.
type survey struct {
	// pairs holds the traffic since start, and edges the hosts that reported it. truncated is set if there was no room for all of it.
	start     time.Time
	pairs     map[pair]*edge
	budget    rowBudget // for pairs
	edges     query.Recalled
	truncated bool
	denied    uint64 // calls, as counted by both proxies
	// attempts and recent hold the calls to each instance during TrafficWindow and RecentWindow.
	attempts, recent attemptCounts
	// missed is what the queries other than edges lack.
	missed shortfall
	// denials and failures are sorted newest first.
	denials, failures []flow.Record
	usual             baselines
	err               error
}

// sink is the tally.Sink for the survey's edges.
func (v *survey) sink(from, to spiffe.ID) tally.RowFunc {
	e := atWithin(&v.budget, v.pairs, pair{from, to})
	if e == nil {
		v.truncated = true
		return nil
	}

	return func(k *tally.Key, row *tally.Value) { v.addRow(e, k, row) }
}

func (v *survey) addRow(e *edge, k *tally.Key, row *tally.Value) {
	i := (k.Time - v.start.Unix()) / int64(stepLength/time.Second)
	if i < 0 || i >= steps {
		return
	}

	sideOf(k, &e.seen[i], &e.served[i]).addRow(k, row)
	e.tcp = e.tcp || row.Sessions > 0 || !row.TCP.Empty()
	e.http = e.http || row.Requests > 0
	v.denied += row.Denied
}

// A period is a part of the hosts' traffic history, with its cached baselines.
type period struct {
	since, until, refresh time.Duration
	maxSteps              int

	fetched   time.Time
	hosts     int // that responded
	baselines baselines
	truncated bool
}

// A surveyor queries the hosts. Baselines come from the hosts' history as well, so a server has nothing to lose in a restart.
type surveyor struct {
	periods []period
	usual   baselines
	hosts   int // that responded to the last survey
	// noDenialsAt is the time of the last complete survey that found no denials.
	noDenialsAt time.Time
}

func newSurveyor() *surveyor {
	// Each period overlaps the next by its refresh interval, so that no traffic falls between them.
	return &surveyor{periods: []period{
		{since: flow.CountsKept, until: 30 * time.Minute, refresh: 30 * time.Minute, maxSteps: 24},
		{since: time.Hour, until: 3 * time.Minute, refresh: 2 * time.Minute, maxSteps: 60},
		{since: 5 * time.Minute, until: baselineLag, refresh: stepLength, maxSteps: 30},
	}}
}

func (v *surveyor) survey(ctx context.Context, hosts Hosts, s *state.Snapshot, now time.Time) *survey {
	q := tally.Ask(flow.Window{By: flow.ByEdge}, now)
	q.Since, q.Step, q.TCP = q.Until.Add(-TrafficWindow), catalog.Duration(stepLength), true // the last step ends now
	q.Waiting, q.ResponseTimes = true, true
	maxRows := query.RowLimit(s)
	out := &survey{start: q.Since, pairs: map[pair]*edge{}, budget: rowBudget{left: maxRows / rowsPerPair}}
	records := func(q flow.Query) (all []flow.Record, err error) {
		err = hosts.Ask(ctx, q, func(a flow.Answer) error {
			all = append(all, a.Records...)
			return nil
		})
		return all, err
	}
	var errs [5]error
	var missed [2]shortfall
	var counts, group sync.WaitGroup
	counts.Go(func() { out.edges, errs[0] = hosts.Scan(ctx, q, out.sink) })
	counts.Go(func() { out.attempts, missed[0], errs[1] = recallAttempts(ctx, hosts, TrafficWindow, now, maxRows) })
	counts.Go(func() { out.recent, missed[1], errs[2] = recallAttempts(ctx, hosts, RecentWindow, now, maxRows) })
	large := cacheTime(state.Leases.Len(s)) > freshFor
	group.Go(func() {
		// Asking thousands of hosts is costly, even if they have nothing to report. The counts show whether they do.
		if large && now.Sub(v.noDenialsAt) < TrafficWindow {
			counts.Wait()
			if errs[0] == nil && out.denied == 0 && !out.truncated && !out.edges.Truncated {
				return
			}
		}
		out.denials, errs[3] = records(flow.Query{Want: flow.Denials, Since: now.Add(-DenialWindow), Limit: flow.MaxLimit})
	})
	group.Go(func() {
		out.failures, errs[4] = records(flow.Query{Want: flow.Denials, Failed: true, Since: q.Since, Limit: maxFailures})
	})
	if large {
		counts.Wait() // with many hosts, the baselines would make the recent counts miss their deadline
	}
	v.refreshBaselines(ctx, hosts, s, time.Now())
	counts.Wait()
	group.Wait()
	out.truncated = out.truncated || out.edges.Truncated
	out.missed = missed[0].worse(missed[1])
	for _, p := range v.periods {
		out.missed.truncated = out.missed.truncated || p.truncated
	}
	v.hosts, out.usual, out.err = len(out.edges.Answered), v.usual, cmp.Or(errs[:]...)
	if len(out.denials) > 0 {
		v.noDenialsAt = time.Time{}
	} else if out.err == nil && len(out.edges.Failed)+out.edges.Unrelayed == 0 {
		v.noDenialsAt = now
	}
	return out
}

func (v *surveyor) refreshBaselines(ctx context.Context, hosts Hosts, s *state.Snapshot, now time.Time) {
	var group sync.WaitGroup
	changed := false
	for i := range v.periods {
		p := &v.periods[i]
		wait := 10 * cacheTime(v.hosts)
		if p.hosts >= v.hosts-v.hosts/10 { // otherwise it is incomplete, as when agents were still reconnecting
			wait = max(wait, p.refresh)
		}
		if now.Sub(p.fetched) < wait {
			continue
		}
		p.fetched, changed = now, true
		step := catalog.Duration(p.since / time.Duration(p.maxSteps))
		q := tally.Ask(flow.Window{By: flow.ByTime, Since: now.Add(-p.since), Until: now.Add(-p.until), Step: step}, now) // aligns the steps
		q.By, q.TCP, q.ResponseTimes = flow.ByEdge, true, true
		if n := historyBudget / max(state.Instances.Len(s), 1); n < 2 {
			q.Step = 0
		} else {
			q.Step *= catalog.Duration((p.maxSteps + n - 1) / n)
		}
		group.Go(func() {
			reader := newBaselineReader(query.RowLimit(s))
			if got, err := hosts.Scan(ctx, q, reader.sink); err == nil { // otherwise, the last baselines remain
				p.hosts, p.baselines = len(got.Answered), reader.baselines()
				p.truncated = got.Truncated || reader.budget.exceeded
			}
		})
	}
	if group.Wait(); changed {
		v.usual = mergeBaselines(v.periods)
	}
}

// silent reports whether a node or its proxy failed to respond, which is the first sign of its failure.
func (v *survey) silent(node string) bool {
	remark, answered := v.edges.Answered[node]
	hostSilent := !answered && (v.edges.Late[node] || v.edges.Failed[node] == "")

	return v.err == nil && (hostSilent || remark.MissingCode == flow.ErrorProxyTimeout)
}

// complete reports whether all of a node's traffic was counted.
func (v *survey) complete(node string) bool { return countedAll(v.edges, node) && !v.truncated }

func countedAll(got query.Recalled, node string) bool {
	remark, answered := got.Answered[node]
	return answered && remark.Missing == "" && !got.Truncated
}

// gaps reports failed queries, so that they aren't mistaken for a healthy mesh.
func (v *survey) gaps() (f diagnosis.Findings) {
	a := client.Alert{Code: "traffic_unseen", Severity: client.FactWarn, Summary: "traffic alerts may be missing", Command: "meshctl flows --by service --since 30s"}
	missed := shortfallOf(v.edges, v.truncated).worse(v.missed)
	switch {
	case v.err != nil:
		a.Cause = v.err.Error()
	case missed.late >= manyLate:
		a.Cause, a.Remedy = fmt.Sprintf("%d connected hosts did not respond in time", missed.late), "check the server load and the network"
	case missed.truncated:
		a.Cause = "too many pairs of services are active to evaluate them all"
	default:
		return nil
	}
	f.Add(a)
	return f
}
