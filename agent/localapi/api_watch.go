package localapi

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/telemetry"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
)

const (
	// tapHeartbeat is how often an idle tap sends a keepalive.
	tapHeartbeat = 15 * time.Second
	// tapWriteTimeout is how long a write to a slow reader may block before the tap ends.
	tapWriteTimeout = 30 * time.Second
	// localDenials is how many denials are listed by default.
	localDenials = 100
)

var errStopping = errors.New("the agent is stopping")

// watchRoutes registers the server API routes that a host can serve by itself, from its own proxies'
// traffic. They need no token and no server. Streams end when ctx is done.
func (api *Server) watchRoutes(ctx context.Context, mux *http.ServeMux) {
	stream := func(want flow.Want) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			both, cancel := context.WithCancel(r.Context())
			defer cancel()
			stop := context.AfterFunc(ctx, cancel)
			defer stop()
			api.streamAnswers(both, w, r, want) //nolint:contextcheck // the context of the request, which also ends with ctx
		}
	}
	mux.HandleFunc("GET /v1/tap", stream(flow.Records))
	mux.HandleFunc("GET /v1/top", stream(flow.Edges))
	mux.HandleFunc("GET /v1/flows", api.serveFlows)
	mux.HandleFunc("GET /v1/denials", api.serveKept(flow.Denials, localDenials))
	mux.HandleFunc("GET /v1/outside", api.serveKept(flow.Outside, flow.MaxLimit))
	mux.HandleFunc("GET /v1/explain/{id}", func(w http.ResponseWriter, r *http.Request) {
		q := flow.Query{Want: flow.Find, ID: r.PathValue("id")}
		answer, err := api.collect(r.Context(), q)
		if err == nil && len(answer.Records) == 0 {
			err = client.UnknownID(q.ID, answer)
		}
		if err != nil {
			refuse(w, err)
			return
		}
		explained := client.Recount(client.Telling(answer.Records), api.cfg.TrustDomain(), time.Now())
		explained.Records = answer.Records
		reply(w, http.StatusOK, explained)
	})
}

// serveKept returns a handler that responds with past records. limit is the default number of records.
func (api *Server) serveKept(want flow.Want, limit int) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		q, err := flow.ParseQuery(want, r.URL.Query())
		if q.Limit == 0 {
			q.Limit = limit
		}
		var answer flow.Answer
		if err == nil {
			answer, err = api.collect(r.Context(), q)
		}
		if err != nil {
			refuse(w, err)
			return
		}
		reply(w, http.StatusOK, answer)
	}
}

// collect returns the complete result of a finite query.
func (api *Server) collect(ctx context.Context, q flow.Query) (flow.Answer, error) {
	all := flow.Answer{Records: []flow.Record{}, Hosts: 1}
	if len(api.cfg.Proxies.Status()) == 0 {
		return all, telemetry.ErrNoProxy
	}
	err := api.cfg.Telemetry.Watch(ctx, q, func(piece flow.Answer) error {
		all.Records = append(all.Records, piece.Records...)
		all.Kept, all.Caught = all.Kept.Worse(piece.Kept), all.Caught || piece.Caught
		return nil
	})
	return all, err
}

// refuse responds with an error in the server API's format.
func refuse(w http.ResponseWriter, err error) {
	status, e := http.StatusServiceUnavailable, &client.Error{Code: client.CodeUnavailable, Message: err.Error(), Next: "meshctl check --local"}
	if known, ok := errors.AsType[*client.Error](err); ok {
		status, e = http.StatusNotFound, known
	} else if errors.Is(err, flow.ErrQuery) {
		status, e = http.StatusBadRequest, &client.Error{Code: client.CodeInvalid, Message: err.Error()}
	}
	reply(w, status, struct {
		Error *client.Error `json:"error"`
	}{e})
}

// streamAnswers sends the traffic of the proxies as server-sent events, until the reader
// disconnects or ctx ends.
func (api *Server) streamAnswers(ctx context.Context, w http.ResponseWriter, r *http.Request, want flow.Want) {
	q, err := flow.ParseQuery(want, r.URL.Query())
	if err != nil {
		refuse(w, err)
		return
	}
	w.Header().Set("Content-Type", "text/event-stream")
	w.WriteHeader(http.StatusOK)
	e := &eventWriter{out: w, control: http.NewResponseController(w)}
	// The server's default timeouts don't suit a stream.
	if e.control.SetReadDeadline(time.Time{}) != nil || e.write(": welcome\n\n") != nil {
		return
	}
	pieces, ended := make(chan flow.Answer), make(chan error, 1)
	ctx, cancel := context.WithCancel(ctx)
	var watching sync.WaitGroup
	defer watching.Wait()
	defer cancel()
	watching.Go(func() {
		ended <- api.cfg.Telemetry.Watch(ctx, q, func(piece flow.Answer) error {
			select {
			case pieces <- piece:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	})
	heartbeat := time.NewTicker(tapHeartbeat)
	defer heartbeat.Stop()
	for {
		select {
		case piece := <-pieces:
			err = e.event(client.EventAnswer, piece)
		case <-heartbeat.C:
			err = e.write(": alive\n\n")
		case failed := <-ended:
			if failed == nil {
				failed = errStopping
			}
			_ = e.event(client.EventError, &client.Error{Code: client.CodeUnavailable, Message: failed.Error()}) // the stream ends either way
			return
		}
		if err != nil {
			return
		}
	}
}

// eventWriter writes server-sent events (WHATWG HTML, section 9.2).
type eventWriter struct {
	out     http.ResponseWriter
	control *http.ResponseController
}

func (e *eventWriter) event(name string, data any) error {
	body, err := json.Marshal(data)
	if err != nil {
		return err
	}
	return e.write("event: " + name + "\ndata: " + string(body) + "\n\n")
}

func (e *eventWriter) write(text string) error {
	if err := e.control.SetWriteDeadline(time.Now().Add(tapWriteTimeout)); err != nil {
		return err
	}
	if _, err := e.out.Write([]byte(text)); err != nil {
		return err
	}
	return e.control.Flush()
}

// serveFlows is GET /v1/flows for this host alone.
func (api *Server) serveFlows(w http.ResponseWriter, r *http.Request) {
	now := time.Now()
	window, err := flow.ParseWindow(r.URL.Query(), now)
	if err != nil {
		refuse(w, err)
		return
	}
	q := tally.Ask(window, now)
	q.TCP, q.Waiting = true, true
	table, remark, err := api.cfg.Telemetry.Recall(r.Context(), q)
	if err != nil {
		refuse(w, err)
		return
	}
	report := q.Report(table, remark.Waiting...)
	remark.AddTo(&report.Coverage, api.cfg.Node)
	q.Rank(&report)
	reply(w, http.StatusOK, report)
}
