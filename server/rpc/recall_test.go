package rpc_test

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/telemetry/flowstore"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
)

// remember is a stand-in for an agent that answers questions about the past.
func (w *watched) remember(answer func(tally.Question) flow.Answer) {
	for {
		m, err := w.stream.Recv()
		if err != nil {
			return
		}
		var query flow.Query
		if json.Unmarshal(m.GetQuery(), &query) == nil {
			q, _ := tally.DetailOf[tally.Question](query)
			raw, _ := json.Marshal(answer(q))
			_ = w.stream.Send(&meshpb.WatchAnswer{Id: m.GetId(), Answer: raw})
		}
	}
}

func answerOf(t tally.Table) flow.Answer {
	return flow.Answer{Table: t.Encode(), TCPTable: t.EncodeTCP(), Detail: tally.Detail(tally.Remark{}), Done: true}
}

// report asks until the answer is as complete as wanted.
func (c *cluster) report(t *testing.T, w flow.Window, complete func(flow.Report) bool) flow.Report {
	t.Helper()
	memory := flowhistory.New(flowhistory.Config{State: c.state, TrustDomain: trustDomain, Recall: c.rpc.Recall})
	for first := time.Now(); ; {
		report, err := memory.Report(t.Context(), w)
		if err == nil && complete(report) {
			return report
		}
		if time.Since(first) > time.Minute {
			t.Fatal(err, report.Coverage)
		}
		wait(time.Second)
	}
}

func TestRecallTakesOnlyWhatIsAHostsOwn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, a, b := pair(t)
		call := flow.Call{Source: named("web"), Destination: named("api")}
		go a.remember(func(tally.Question) flow.Answer {
			return answerOf(tally.Table{
				{Side: tally.Sent, Call: call}:     {Counts: flow.Counts{Requests: 1}, TCP: flow.TCPCounts{Sent: 7}},
				{Side: tally.Received, Call: call}: {Counts: flow.Counts{Requests: 100}, TCP: flow.TCPCounts{Sent: 700}},
				{Side: tally.Sent, Call: flow.Call{Source: named("web"), Destination: named("no name")}}: {},
			})
		})
		go b.remember(func(tally.Question) flow.Answer {
			return flow.Answer{Done: true, Error: "no memory"}
		})
		report := c.report(t, flow.Window{}, func(r flow.Report) bool {
			return len(r.Silent) == 1 && strings.HasPrefix(r.Silent[0], "vm-b: no memory")
		})
		if len(report.Flows) != 1 || report.Flows[0].Requests != 1 || report.Flows[0].Sent != 7 || len(report.Inexact) != 1 {
			t.Errorf("%+v", report)
		}
	})
}

func TestRecallTakesOnlyAHostsOwnWaitingRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, a, b := pair(t)
		call := flow.Call{Source: named("web"), Destination: named("api")}
		remark := tally.Remark{Waiting: []flow.WaitingGroup{
			{Direction: flow.Outbound, Call: call, Waiting: flow.Waiting{Count: 1}},
			{Direction: flow.Inbound, Call: call, Waiting: flow.Waiting{Count: 100}},
		}}

		go a.remember(func(tally.Question) flow.Answer { return flow.Answer{Detail: tally.Detail(remark), Done: true} })
		go b.remember(func(tally.Question) flow.Answer { return answerOf(nil) })

		report := c.report(t, flow.Window{}, func(r flow.Report) bool { return r.Hosts == 2 })
		if len(report.Flows) != 1 || report.Flows[0].Waiting.Count != 1 {
			t.Errorf("got %+v, want only the caller's request", report)
		}

		memory := flowhistory.New(flowhistory.Config{State: c.state, TrustDomain: trustDomain, Recall: c.rpc.Recall})
		hidden, err := memory.ReportTo(t.Context(), flowhistory.Reader{Call: func(*flow.Call) bool { return false }}, flow.Window{})
		if err != nil || len(hidden.Flows) != 0 {
			t.Errorf("a reader without permissions got %+v, %v", hidden, err)
		}
	})
}

// TestRecallAsksAHostThatJustConnected covers an agent that has restarted and hasn't subscribed to its upstreams yet.
func TestRecallAsksAHostThatJustConnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, rpc.Config{})
		c.listenInMemory()
		leaf := c.join("vm-a", "web")
		c.connect(leaf, "a")
		go c.watch(t, leaf).remember(func(tally.Question) flow.Answer {
			call := flow.Call{Source: named("web"), Destination: named("api")}
			return answerOf(tally.Table{{Side: tally.Sent, Call: call}: {Counts: flow.Counts{Requests: 1}}})
		})
		synctest.Wait()
		now := time.Now()
		got, err := c.rpc.Recall(t.Context(), tally.Ask(flow.Window{By: flow.ByEdge, Destination: "api", Since: now.Add(-time.Minute)}, now))
		if err != nil || len(got.Table) != 1 || len(got.Spared) != 0 {
			t.Errorf("got %+v, %v; want the host's call", got, err)
		}
	})
}

// TestAnHourOf100Hosts has a real server and gRPC streams. The stand-in agents read a real store with
// 500 edges from disk. Hosts do that at the same time, so all wait for one reading.
func TestAnHourOf100Hosts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const hosts, minutes = 100, 60
		edges := 500
		if testing.Short() {
			edges = 50
		}

		since := time.Now().Add(-minutes * time.Minute).Truncate(time.Minute)
		store, err := flowstore.Open(t.TempDir()+"/flows", slog.New(slog.DiscardHandler), since)
		if err != nil {
			t.Fatal(err)
		}
		var v tally.Value
		for d := time.Millisecond; d < 200*time.Millisecond; d += d / 10 {
			v.Latency.Observe(d, 10)
		}
		v.Requests = v.Latency.Count()
		for minute := range minutes {
			table := tally.Table{}
			v.First = since.Unix() + 60*int64(minute)
			v.Last = v.First + 59
			for i := range edges {
				call := flow.Call{Source: named(fmt.Sprint("caller-", i/5)), Destination: named("api"), Port: "http", Method: "GET", Path: fmt.Sprint("/v", i%5)}
				table.Add(&tally.Key{Call: call, Decision: flow.Passed, Class: 2}, &v)
			}
			store.Add(tally.Batch{Session: "proxy", Seq: uint64(minute + 1), Time: v.First, Table: table.Encode()})
		}
		if err := store.Save(time.Now()); err != nil {
			t.Fatal(err)
		}
		var readings sync.Map
		read := func(q tally.Question) tally.Table {
			own := sync.OnceValue(func() tally.Table { table, _, _ := store.Read(q, q.Now); return table })
			first, _ := readings.LoadOrStore([2]time.Time{q.Since, q.Now}, own)
			if shared, ok := first.(func() tally.Table); ok {
				return shared()
			}
			return own()
		}
		c := start(t, rpc.Config{})
		c.listenInMemory()
		for i := range hosts {
			service := fmt.Sprint("api-", i)
			leaf := c.join(fmt.Sprint("vm-", i), service)
			c.connect(leaf, "s")
			go c.watch(t, leaf).remember(func(q tally.Question) flow.Answer {
				own := tally.Table{}
				for k, v := range read(q) {
					k.Destination.Name = service
					own[k] = v
				}
				return answerOf(own)
			})
		}
		all := func(r flow.Report) bool { return r.Hosts == hosts }
		c.report(t, flow.Window{Since: time.Now().Add(time.Hour)}, all)
		report := c.report(t, flow.Window{Since: since}, all)
		if report.Total != hosts*edges/5 {
			t.Errorf("%d pairs", report.Total)
		}
		for _, f := range report.Flows {
			if f.Requests != 5*minutes*v.Requests {
				t.Fatalf("%+v", f)
			}
		}
	})
}
