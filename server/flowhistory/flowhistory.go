// Package flowhistory is the server side of the traffic history. It aggregates the hosts' records and stores the first-seen and
// last-seen time of each call for 90 days. It uses this data to suggest intentions and to preview the impact of a change. See
// proxy/flow/tally/DESIGN.md.
package flowhistory

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

// maxDetailedQuestions limits concurrent per-call queries, whose responses are large.
const maxDetailedQuestions = 2

// Config holds a Memory's dependencies. Every field is required, but Path, Peers and Log are used only by Run.
type Config struct {
	State       *state.State
	TrustDomain string
	// Recall queries the hosts of all servers.
	Recall func(context.Context, tally.Question) (query.Recalled, error)
	// Record receives ejection and cut events, possibly more than once each.
	Record func(client.TimelineEvent)
	// Path is the file that stores the first-seen and last-seen times of calls.
	Path  string
	Peers func() []rpc.Peer
	Log   *slog.Logger
}

// Memory is the server's traffic history, which serves queries about past traffic. It is safe for concurrent use.
type Memory struct {
	cfg       Config
	ledger    ledger
	detailed  *fair.Queue
	ejections atomic.Int64 // when ejections were last queried, in Unix seconds
	learned   atomic.Bool  // whether the ledger has caught up with the hosts since the start
}

// New returns a Memory with no stored history.
func New(cfg Config) *Memory {
	return &Memory{cfg: cfg, ledger: newLedger(), detailed: fair.NewQueue(maxDetailedQuestions)}
}

// Reader limits the traffic that a caller can see. The zero Reader sees every call.
type Reader struct {
	// Call reports whether the reader may see the traffic between a call's source and destination.
	Call func(*flow.Call) bool
	// Services restricts a time series, whose rows have no source or destination. See tally.Question.
	Services []catalog.Name
	// Node reports whether the reader may see a host's name.
	Node func(string) bool
	// TCP adds the traffic inside TCP sessions to reports. See tally.Question.
	TCP bool
}

func (r Reader) sees(p pair) bool {
	return r.Call == nil || r.Call(&flow.Call{Source: p.source, Destination: p.destination})
}

// Report returns all traffic in a window, up to the present. Errors wrap flow.ErrQuery, query.ErrTooManyQueries or ctx's error.
func (m *Memory) Report(ctx context.Context, w flow.Window) (flow.Report, error) {
	return m.ReportTo(ctx, Reader{}, w)
}

// ReportTo is like Report, but for a reader with limited visibility.
func (m *Memory) ReportTo(ctx context.Context, reader Reader, w flow.Window) (flow.Report, error) {
	if err := w.Validate(); err != nil {
		return flow.Report{}, err
	}
	q := tally.Ask(w, time.Now())
	q.Services, q.TCP, q.Waiting = reader.Services, reader.TCP, true
	got, coverage, err := m.recall(ctx, reader, q)
	if err != nil {
		return flow.Report{}, err
	}
	waiting := slices.DeleteFunc(got.Waiting(), func(g flow.WaitingGroup) bool { return !reader.sees(pair{g.Source, g.Destination}) })
	report := q.Report(got.Table, waiting...)
	coverage.Inexact = append(report.Inexact, coverage.Inexact...) // clients may list only the first few
	report.Coverage = coverage
	if hasUses(q) {
		m.addUses(&report, reader, q, w)
	}
	q.Rank(&report)
	return report, nil
}

// hasUses reports whether the ledger can supply first-seen and last-seen times for a question. It has no status codes, and an edge's times
// cover all of its endpoints.
func hasUses(q tally.Question) bool {
	if q.Observed {
		return false
	}

	if q.Group != "" {
		return q.Group == flow.ByCall && q.Status == ""
	}

	return q.By == flow.ByEdge || q.By == flow.ByCall
}

// recall queries the hosts, and removes the rows that the reader may not see from the table.
func (m *Memory) recall(ctx context.Context, reader Reader, q tally.Question) (query.Recalled, flow.Coverage, error) {
	detailed := q.By == flow.ByCall || q.By == tally.ByUse
	if detailed && q.Until.Sub(q.Since) > 2*learnOverlap {
		leave, err := m.detailed.Enter(ctx, fair.OwnerOf(ctx).Group)
		if err != nil {
			return query.Recalled{}, flow.Coverage{}, err
		}
		defer leave()
		now := time.Now()
		if q.Until.After(q.Now) {
			q.Until = now.Add(time.Second).Truncate(time.Second)
		}
		q.Now = now // otherwise hosts would mistake the wait for clock skew
	}
	got, err := m.cfg.Recall(ctx, q)
	if err != nil {
		return query.Recalled{}, flow.Coverage{}, err
	}
	return got, m.absorb(reader, q, got, q.Destination), nil
}

// absorb adds the hosts' calls to the ledger, and removes the rows that the reader may not see from the table. The coverage is for the
// traffic to the destinations, which q must include.
func (m *Memory) absorb(reader Reader, q tally.Question, got query.Recalled, destinations ...string) flow.Coverage {
	hasCalls := (q.By == flow.ByCall || q.By == tally.ByUse) && q.Group == "" // a group's rows may lack their real paths
	coverage := m.coverage(reader, q, got, destinations)
	for k, v := range got.Table {
		if onlyTCPCounts := q.By == tally.ByUse && v.Calls() == 0 && !v.TCP.Empty(); hasCalls && !onlyTCPCounts {
			m.ledger.add(&k, v.Use(), q.Now)
		}
		sides := pair{k.Source, k.Destination}
		if k.IsCut() {
			sides.source = k.Own() // a reader of only the source doesn't see the destination's hosts
		}
		if q.By != flow.ByTime && !reader.sees(sides) {
			delete(got.Table, k)
		}
	}
	return coverage
}

// HiddenHost replaces the name of a node that the reader may not read.
const HiddenHost = "a host"

// coverage lists the hosts whose data is missing.
func (m *Memory) coverage(reader Reader, q tally.Question, got query.Recalled, destinations []string) (c flow.Coverage) {
	name := func(node string) string {
		if reader.Node != nil && !reader.Node(node) {
			return HiddenHost
		}
		return node
	}
	missing := m.concerned(q, got.Table, destinations)
	for _, node := range got.Spared {
		delete(missing, node)
	}
	for node, remark := range got.Answered {
		remark.AddTo(&c, name(node))
		delete(missing, node)
	}
	for node, why := range got.Failed {
		c.Silent = append(c.Silent, name(node)+": "+why)
		delete(missing, node)
	}
	for node := range missing {
		c.Silent = append(c.Silent, name(node)+": not connected to a reachable server")
	}
	if got.Table.Full() {
		c.Inexact = append(c.Inexact, fmt.Sprintf("the servers: results are limited to %d rows; query fewer services", tally.MaxRows))
	}
	slices.Sort(c.Silent)
	slices.Sort(c.Inexact)
	return c
}

// concerned returns the hosts, connected or not, that run a service named in a query, or a service that recently exchanged traffic with
// one.
func (m *Memory) concerned(q tally.Question, table tally.Table, destinations []string) map[string]bool {
	s, nodes := m.cfg.State.Snapshot(), map[string]bool{}
	source, _ := flow.ParseServices(q.Source) // the window is valid
	services := map[catalog.Name]bool{source: true}
	for _, text := range destinations {
		destination, _ := flow.ParseServices(text)
		services[destination] = true
	}
	if delete(services, catalog.Name{}); len(services) == 0 {
		for _, node := range state.Leases.Keys(s) {
			nodes[node] = true
		}
		return nodes
	}
	if q.Callers { // a host may have started calling since the ledger's last update, and rollouts act on this result
		for node, lease := range state.Leases.All(s) {
			if !lease.Value.Lost || time.Since(lease.Value.Since) < learnOverlap {
				nodes[node] = true
			}
		}
	}
	note := func(p pair) { services[flow.Service(p.source)], services[flow.Service(p.destination)] = true, true }
	for k := range table {
		note(pair{k.Source, k.Destination})
	}
	for _, destination := range destinations {
		m.ledger.between(q.Source, destination, func(p pair, a *account) {
			if a.use.Last >= q.Since.Add(-flow.CountsKept).Unix() {
				note(p)
			}
		})
	}
	for pattern := range services {
		maps.Copy(nodes, state.NodesOf(s, pattern))
	}
	return nodes
}

// addUses adds first-seen and last-seen times to edges and calls. If the window goes back further than the hosts' history, it also adds the
// edges and calls that have no counts.
func (m *Memory) addUses(report *flow.Report, reader Reader, q tally.Question, w flow.Window) {
	type name struct {
		flow.Call
		decision flow.Verdict
	}
	uses := map[name]tally.Use{}
	m.ledger.between(q.Source, q.Destination, func(p pair, a *account) {
		switch {
		case !reader.sees(p):
		case q.By == flow.ByEdge:
			uses[name{Call: flow.Call{Source: p.source, Destination: p.destination}}] = a.use
		default:
			for e, use := range a.entries {
				k := e.key(p)
				if !q.Selects(&k.Call) {
					continue
				}
				use.Extend(uses[name{k.Call, k.Decision}])
				uses[name{k.Call, k.Decision}] = use
			}
		}
	})
	for i := range report.Flows {
		f := &report.Flows[i]
		use := uses[name{f.Call, f.Decision}]
		use.Extend(tally.Use{First: f.First.Unix(), Last: f.Last.Unix()})
		f.First, f.Last = tally.Time(use.First), tally.Time(use.Last)
	}
	if w.Since.IsZero() || q.Now.Sub(w.Since) < flow.CountsKept {
		return
	}
	for i := range report.Flows {
		delete(uses, name{report.Flows[i].Call, report.Flows[i].Decision})
	}
	for n, use := range uses {
		if use.Last >= w.Since.Unix() && (w.Until.IsZero() || use.First < w.Until.Unix()) {
			f := flow.Flow{Call: n.Call, Decision: n.decision, First: tally.Time(use.First), Last: tally.Time(use.Last)}
			f.Verdict, f.Evidence = f.Assess()
			report.Flows = append(report.Flows, f)
		}
	}
}
