package agents

import (
	"context"
	"encoding/json"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/meshpb"
)

// maxPatterns bounds the cache of patterns. It exceeds the number of queries that run at once.
const maxPatterns = 64

// QueryCounts are a fleet's totals for the servers' traffic queries.
type QueryCounts struct {
	// Surveys counts the responses to the query for current traffic, which an alert scan sends to each host once.
	Surveys int `json:"surveys"`
	// Rows counts the rows in all responses, except HistoryRows.
	Rows int `json:"rows"`
	// HistoryRows counts the rows for the servers' record of first-seen and last-seen times, which isn't part of a scan.
	HistoryRows int `json:"history_rows"`
	// Late counts the queries that a server canceled before it had read the response.
	Late int `json:"late"`
}

// Since returns the increase over earlier counts.
func (c QueryCounts) Since(earlier QueryCounts) QueryCounts {
	c.Surveys -= earlier.Surveys
	c.Rows -= earlier.Rows
	c.HistoryRows -= earlier.HistoryRows
	c.Late -= earlier.Late

	return c
}

// Queries returns what ServeTraffic has counted so far.
func (f *Fleet) Queries() QueryCounts {
	return QueryCounts{
		Surveys: int(f.surveys.Load()), Late: int(f.late.Load()),
		Rows: int(f.rows.Load()), HistoryRows: int(f.historyRows.Load()),
	}
}

// ServeTraffic makes the connected agents respond to the servers' queries with synthetic traffic, until ctx is done.
// Like a real agent, each reopens a stream that has failed, after passing the error to failed.
func (m *Mesh) ServeTraffic(ctx context.Context, f *Fleet, incident func() Incident, failed func(error)) {
	var group sync.WaitGroup
	defer group.Wait()

	r := &responder{fleet: f, incident: incident, patterns: map[string]*pattern{}}
	for host, edges := range m.edges() {
		group.Go(func() {
			for ctx.Err() == nil {
				if err := r.serve(ctx, f.members[host], edges); ctx.Err() == nil {
					failed(err)
				}
				retry.Sleep(ctx, time.Second)
			}
		})
	}
}

// responder responds to the queries for all hosts. It decodes each query once, to leave CPU time for the servers.
type responder struct {
	fleet    *Fleet
	incident func() Incident

	mu       sync.Mutex
	patterns map[string]*pattern // by encoded query
}

func (r *responder) serve(ctx context.Context, host *member, edges []edge) error {
	connection, _ := host.view.Connection()
	if connection == nil {
		return errUnconnected
	}

	stream, err := connection.Client.Watch(ctx)
	if err != nil {
		return err
	}

	for {
		query, err := stream.Recv()
		if err != nil {
			return err
		}
		if len(query.GetQuery()) == 0 {
			r.fleet.late.Add(1)
			continue
		}

		raw, err := tally.EncodeAnswer(r.respond(query.GetQuery(), edges))
		if err != nil {
			return err
		}
		if err := stream.Send(&meshpb.WatchAnswer{Id: query.GetId(), Answer: raw}); err != nil {
			return err
		}
	}
}

func (r *responder) respond(query []byte, edges []edge) flow.Answer {
	p := r.patternFor(query)
	if p == nil {
		return flow.Answer{Done: true}
	}

	table, rows := p.encode(edges)
	if p.question.By == tally.ByUse {
		r.fleet.historyRows.Add(int64(rows))
	} else {
		r.fleet.rows.Add(int64(rows))
	}
	if p.question.By == flow.ByEdge && p.question.Waiting {
		r.fleet.surveys.Add(1)
	}

	return flow.Answer{Table: table, Detail: tally.Detail(tally.Remark{}), Done: true}
}

// patternFor returns nil for a query that isn't about traffic counts.
func (r *responder) patternFor(raw []byte) *pattern {
	r.mu.Lock()
	defer r.mu.Unlock()

	p, known := r.patterns[string(raw)]
	if known {
		return p
	}

	var query flow.Query
	if json.Unmarshal(raw, &query) == nil {
		if question, err := tally.DetailOf[tally.Question](query); err == nil {
			p = newPattern(question, r.incident())
		}
	}

	if len(r.patterns) >= maxPatterns {
		clear(r.patterns)
	}
	r.patterns[string(raw)] = p

	return p
}
