package agent

import (
	"context"
	"encoding/json"
	"log/slog"
	"net/http"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

const (
	// saveInterval is how often counts go to disk. The proxies keep theirs until then.
	saveInterval = 30 * time.Second
	// pullPatience is how long a question waits for the newest counts.
	pullPatience = time.Second
	// attachPatience is how long a proxy that runs may take to find a new agent.
	attachPatience = 10 * time.Second
)

// collectCounts fetches what the proxies have counted, at the start of each second.
func (h *host) collectCounts(ctx context.Context) error {
	for {
		select {
		case <-changes.Beat(time.Second):
			h.pullCounts(ctx, false)
		case <-ctx.Done():
			return nil
		}
	}
}

// saveCounts keeps the counts on disk.
func (h *host) saveCounts(ctx context.Context) error {
	for failed := false; ctx.Err() == nil; {
		select {
		case <-time.After(saveInterval):
		case <-ctx.Done():
		}
		err := h.flows.Save(time.Now())
		if err != nil && !failed {
			h.log.WarnContext(ctx, "counts of traffic can't be saved, and stay in memory", slog.Any("error", err))
		}
		failed = err != nil
	}
	return nil
}

// pullCounts brings the memory up to this moment, or returns why it may not be.
func (h *host) pullCounts(ctx context.Context, open bool) (missing string) {
	ctx, cancel := context.WithTimeout(ctx, pullPatience)
	defer cancel()
	pull := h.flows.Pull()
	pull.Open = open
	answers, err := h.askProxies(ctx, flow.Query{Want: flow.Batches, Detail: new(tally.Detail(pull))})
	switch {
	case err != nil:
		missing = err.Error()
	case ctx.Err() != nil:
		missing = errProxyLate.Error()
	case len(answers) == 0:
		missing = errNoProxy.Error()
	}
	for _, a := range answers {
		var batch tally.Batch
		switch {
		case strings.HasPrefix(a.Error, flow.ErrQuery.Error()):
			missing = "its mesh-proxy is of an older version, which counts no flows"
		case a.Error != "":
			missing = a.Error
		case a.Detail != nil && json.Unmarshal(a.Detail, &batch) == nil:
			h.flows.Add(batch)
		}
	}
	if missing == "" {
		h.pulled.Store(true)
	}
	return missing
}

// recall answers a question from this host's memory.
func (h *host) recall(ctx context.Context, q tally.Question) (table tally.Table, remark tally.Remark, err error) {
	now := time.Now()
	// After a start, the proxies may still have all that they counted without an agent.
	if q.Until.After(q.Now.Add(-pullPatience)) || !h.pulled.Load() && now.Sub(h.started) < attachPatience {
		remark.Missing = h.pullCounts(ctx, q.By == tally.ByUse || q.By == flow.ByCall || q.Observed)
	}
	table, remark.Inexact, err = h.flows.Read(q, now)
	return table, remark, err
}

// answerMemory answers flow.Memory in one piece, so that a server has all of it or nothing.
func (h *host) answerMemory(ctx context.Context, query flow.Query, emit func(flow.Answer) error) error {
	q, err := tally.DetailOf[tally.Question](query)
	if err != nil {
		return err
	}
	table, remark, err := h.recall(ctx, q)
	if err != nil {
		return err
	}
	return emit(flow.Answer{Table: table.Encode(), Detail: tally.Detail(remark), Done: true})
}

// serveFlows is GET /v1/flows for this host alone.
func (h *host) serveFlows(w http.ResponseWriter, r *http.Request) {
	now := time.Now()
	window, err := flow.ParseWindow(r.URL.Query(), now)
	if err != nil {
		refuse(w, err)
		return
	}
	q := tally.Ask(window, now)
	table, remark, err := h.recall(r.Context(), q)
	if err != nil {
		refuse(w, err)
		return
	}
	report := q.Report(table)
	remark.AddTo(&report.Coverage, h.cfg.NodeName)
	q.Rank(&report)
	reply(w, http.StatusOK, report)
}
