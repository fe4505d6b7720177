package telemetry

import (
	"context"
	"encoding/json"
	"log/slog"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

const (
	// saveInterval is how often counts are written to disk. The proxies retain their copies until then.
	saveInterval = 30 * time.Second
	// pullTimeout is how long a query waits for the latest counts.
	pullTimeout = time.Second
	// activePulls is how many times counts are fetched before the proxies are asked again whether they are active.
	activePulls = 5
	// attachTimeout is how long a running proxy may take to attach to a new agent.
	attachTimeout = 10 * time.Second
)

// collectCounts fetches new counts from the proxies at the start of each second, unless they are all idle.
func (svc *Service) collectCounts(ctx context.Context) error {
	for left := activePulls; ; {
		select {
		case <-changes.Beat(time.Second):
		case <-ctx.Done():
			return nil
		}
		changed := svc.cfg.Proxies.Changed()
		_, _ = svc.pullCounts(ctx, tally.Pull{}) // the next pull gets what this one misses
		if left--; left == 0 {
			svc.awaitActivity(ctx, changed)
			left = activePulls
		}
	}
}

// awaitActivity waits until a proxy is active or changed is closed. A proxy that rejects the query counts as active.
func (svc *Service) awaitActivity(ctx context.Context, changed <-chan struct{}) {
	var asking sync.WaitGroup
	defer asking.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	asking.Go(func() {
		if err := svc.cfg.Proxies.Ask(ctx, flow.Query{Want: flow.Activity}, func(flow.Answer) { cancel() }); err != nil {
			cancel()
		}
	})
	for {
		select {
		case <-changed:
			return
		case <-ctx.Done():
			return
		case <-changes.Beat(saveInterval):
			_, _ = svc.pullCounts(ctx, tally.Pull{}) // this tells an idle proxy that its last counts have been saved
		}
	}
}

// saveCounts periodically writes the counts to disk.
func (svc *Service) saveCounts(ctx context.Context) error {
	for failed := false; retry.Sleep(ctx, saveInterval); {
		err := svc.cfg.Flows.Save(time.Now())
		if err != nil && !failed {
			svc.cfg.Log.WarnContext(ctx, "cannot save traffic history; keeping it in memory", slog.Any("error", err))
		}
		failed = err != nil
	}
	if err := svc.cfg.Flows.Close(time.Now()); err != nil {
		svc.cfg.Log.WarnContext(ctx, "cannot save traffic history at shutdown", slog.Any("error", err))
	}
	return nil
}

// inProgress holds the traffic that isn't in the history yet.
type inProgress struct {
	sessions [][]byte // an encoded table from each proxy
	waiting  []flow.WaitingGroup
}

// pullCounts brings the traffic history up to date. If it may be incomplete, pullCounts returns the reason. want holds the optional parts
// of the request, and live holds the responses to them.
func (svc *Service) pullCounts(ctx context.Context, want tally.Pull) (live inProgress, missing error) {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	pull := svc.cfg.Flows.Pull()
	pull.Open, pull.Sessions, pull.Waiting = want.Open, want.Sessions, want.Waiting
	answers, err := svc.Ask(ctx, flow.Query{Want: flow.Batches, Detail: new(tally.Detail(pull))})
	switch {
	case err != nil:
		missing = err
	case ctx.Err() != nil:
		missing = ErrProxyLate
	case len(answers) == 0:
		missing = ErrNoProxy
	}
	for _, a := range answers {
		var batch tally.Batch
		switch {
		case a.Error != "":
			missing = causes.AnswerError(&a)
		case a.Detail != nil && json.Unmarshal(a.Detail, &batch) == nil:
			svc.cfg.Flows.Add(batch)
		case a.TCPTable != nil:
			live.sessions = append(live.sessions, a.TCPTable)
		case a.Waiting != nil:
			live.waiting = append(live.waiting, a.Waiting...)
		}
	}
	if missing == nil {
		svc.pulled.Store(true)
	}
	return live, missing
}

// Recall answers a query from this host's traffic history.
func (svc *Service) Recall(ctx context.Context, q tally.Question) (table tally.Table, remark tally.Remark, err error) {
	now := time.Now()
	var live inProgress
	// Just after startup, the proxies may still hold counts from while the agent was down.
	if q.Until.After(q.Now.Add(-pullTimeout)) || !svc.pulled.Load() && now.Sub(svc.cfg.Started) < attachTimeout {
		want := tally.Pull{Open: q.By == tally.ByUse || q.By == flow.ByCall || q.Observed, Sessions: q.WantsOpenSessions(), Waiting: q.WantsWaiting()}

		var missing error
		live, missing = svc.pullCounts(ctx, want)
		if missing != nil {
			remark.Missing, remark.MissingCode = missing.Error(), causes.OfQuery(missing)
		}
	}
	if table, remark.Inexact, err = svc.cfg.Flows.Read(q, now); err != nil {
		return table, remark, err
	}
	remark.Waiting = q.SelectWaiting(svc.cfg.Node, live.waiting)
	for _, open := range live.sessions {
		if err := q.AddOpenSessions(table, open); err != nil {
			remark.Missing, remark.MissingCode = err.Error(), flow.ErrorOther
		}
	}
	return table, remark, nil
}

// answerMemory answers a flow.Memory query in a single message, so that a server never receives a partial result.
func (svc *Service) answerMemory(ctx context.Context, query flow.Query, emit func(flow.Answer) error) error {
	q, err := tally.DetailOf[tally.Question](query)
	if err != nil {
		return err
	}
	table, remark, err := svc.Recall(ctx, q)
	if err != nil {
		return err
	}
	answer := flow.Answer{Table: table.Encode(), TCPTable: table.EncodeTCP(), Detail: tally.Detail(remark), Done: true}

	return emit(answer)
}

// answerDirect answers a flow.Direct query in a single message.
func (svc *Service) answerDirect(ctx context.Context, emit func(flow.Answer) error) error {
	report, err := json.Marshal(svc.cfg.Discovery(ctx))
	if err != nil {
		return err
	}

	return emit(flow.Answer{Detail: report, Done: true})
}
