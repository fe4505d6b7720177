package query

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/hostcommand"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// peerTimeout is how long another server's hosts have to respond: that server's own timeout plus network latency.
	peerTimeout = answerTimeout + time.Second
	// peerInterval is how often a streaming query is sent to servers that are new or were unreachable.
	peerInterval = 2 * time.Second
)

// Asker sends a query to the hosts connected to one server. It returns when there are no more responses, ctx is done, or emit
// fails.
type Asker struct {
	Server string
	Ask    func(ctx context.Context, emit func(flow.Answer) error) error
}

// Ask sends a query to the affected nodes of all servers, and passes their responses to emit. A streaming query lasts until ctx is done or
// emit fails. The response lists unreachable nodes and servers. Errors wrap flow.ErrQuery, ErrTooManyQueries or emit's error.
// An unreachable server receives a streaming query once it is reachable again.
func (s *Querier) Ask(ctx context.Context, q flow.Query, emit func(flow.Answer) error) error {
	if len(s.config.Peers()) == 0 {
		return s.askLocal(ctx, q, emit)
	}
	query, err := encodeForPeers(ctx, q)
	if err != nil {
		return fmt.Errorf("query the hosts: %w", err)
	}
	own := Asker{s.config.Server, func(ctx context.Context, emit func(flow.Answer) error) error { return s.askLocal(ctx, q, emit) }}
	return MergeAnswers(ctx, q, own, func() []Asker {
		var out []Asker
		for _, p := range s.config.Peers() {
			out = append(out, Asker{p.Name, func(ctx context.Context, emit func(flow.Answer) error) error {
				return p.relay(ctx, query, func(answer []byte) error {
					var piece flow.Answer
					if err := json.Unmarshal(answer, &piece); err != nil {
						return fmt.Errorf("cannot decode a response: %w", err)
					}
					return emit(piece)
				})
			}})
		}
		return out
	}, emit)
}

// ServeAsk handles another server's Ask by querying this server's hosts.
func (s *Querier) ServeAsk(ctx context.Context, query []byte, emit func(answer []byte) error) error {
	var asked peerQuery
	if err := json.Unmarshal(query, &asked); err != nil {
		return fmt.Errorf("%w: cannot decode the query from another server: %w", flow.ErrQuery, err)
	}
	if asked.Elastic {
		ctx, emit = sendBacklogNotices(ctx, emit)
	}
	q := asked.Query
	ctx = fair.WithOwner(ctx, q.Owner)
	if command, ok := hostcommand.Decode(query); ok {
		return s.serveOldProxies(ctx, command, emit)
	}
	if q.Want == flow.Direct {
		return s.serveDiscover(ctx, q, emit)
	}
	if q.Want == flow.Memory {
		return s.serveRecall(ctx, q, emit)
	}
	return s.askLocal(ctx, q, func(a flow.Answer) error {
		for _, piece := range a.Pieces() {
			raw, err := json.Marshal(piece)
			if err != nil {
				return fmt.Errorf("encode a response: %w", err)
			}
			if err := emit(raw); err != nil {
				return err
			}
		}
		return nil
	})
}

// merger merges the responses of several servers.
type merger struct {
	box *flow.Mailbox
	q   flow.Query

	mu    sync.Mutex
	parts map[string]*part
	// here is set once a host has found the requested record, so the other responses matter little.
	here  bool
	found func()
}

// part is the state of one server's response.
type part struct {
	running bool
	told    bool // hosts and silent are known
	hosts   int
	silent  []string
	problem string
}

// MergeAnswers queries own and others, and passes the merged response to emit, as askLocal does for hosts. It returns own's error, and
// reports other servers' failures in the response. During a streaming query, others is called repeatedly for the current servers.
func MergeAnswers(ctx context.Context, q flow.Query, own Asker, others func() []Asker, emit func(flow.Answer) error) error {
	if _, err := q.Filter(); err != nil {
		return fmt.Errorf("query the hosts: %w", err)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	away, stop := context.WithCancel(ctx) // for queries to the other servers
	defer stop()
	timeout := time.AfterFunc(time.Hour, stop)
	defer timeout.Stop()
	m := &merger{box: flow.NewMailbox(q), q: q, parts: map[string]*part{}}
	m.found = sync.OnceFunc(func() { timeout.Reset(foundTimeout) })
	if !q.Lasting() {
		var release context.CancelFunc
		away, release = WithElasticTimeout(away, peerTimeout) // only the response to an elastic query extends it
		defer release()
	}

	var group sync.WaitGroup
	m.begin(own.Server)
	group.Go(func() {
		err := own.Ask(ctx, m.receive(own.Server))
		if err != nil {
			cancel(err)
		}
		m.end(own.Server, err)
	})
	ask := func() {
		for _, o := range others() {
			if m.begin(o.Server) {
				group.Go(func() { m.end(o.Server, o.Ask(away, m.receive(o.Server))) })
			}
		}
	}
	ask()
	if q.Lasting() {
		group.Go(func() { m.keepAsking(ctx, ask) })
	}
	ended := make(chan struct{})
	go func() { group.Wait(); close(ended) }()
	err := m.box.Drain(ctx, ended, emit)
	if cause := context.Cause(ctx); err == nil && cause != nil && !errors.Is(cause, context.Canceled) {
		err = cause
	}
	cancel(nil)
	<-ended
	return err
}

// keepAsking retries the servers that aren't responding yet, until ctx is done. After peerTimeout, it reports those that haven't responded
// as silent.
func (m *merger) keepAsking(ctx context.Context, ask func()) {
	late := time.NewTimer(peerTimeout)
	defer late.Stop()
	again := time.NewTicker(peerInterval)
	defer again.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-late.C:
			m.giveUp()
		case <-again.C:
			ask()
		}
	}
}

// giveUp stops waiting for the servers that haven't responded.
func (m *merger) giveUp() {
	m.mu.Lock()
	defer m.mu.Unlock()
	news := false
	for _, p := range m.parts {
		if !p.told {
			p.told, p.problem, news = true, "did not respond", true
		}
	}
	if news {
		m.tell()
	}
}

// begin reports whether a server should be queried now.
func (m *merger) begin(server string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.parts[server]
	if p == nil {
		p = &part{}
		m.parts[server] = p
	}
	if p.running {
		return false
	}
	p.running = true
	return true
}

func (m *merger) receive(server string) func(flow.Answer) error {
	return func(a flow.Answer) error {
		m.mu.Lock()
		if a.Caught {
			p := m.parts[server]
			p.told, p.hosts, p.silent, p.problem = true, a.Hosts, a.Silent, ""
			m.tell()
		}
		if m.q.Want == flow.Find && slices.ContainsFunc(a.Records, func(r flow.Record) bool { return r.Verdict != flow.Passed }) {
			m.here = true
			m.found()
		}
		m.mu.Unlock()
		a.Caught, a.Hosts, a.Silent = false, 0, nil
		m.box.Put(a)
		return nil
	}
}

// end records that a server's response has ended.
func (m *merger) end(server string, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := m.parts[server]
	p.running = false
	switch {
	case err == nil && (p.told || m.q.Lasting()):
		return // the response is complete, or the query was canceled
	case p.told && p.problem != "":
		return // already reported, and will be retried
	case m.here:
		p.told = true
		m.tell()
		return
	}
	p.told, p.hosts, p.silent, p.problem = true, 0, nil, "could not be queried"
	if err == nil || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		p.problem = "did not respond"
	}
	m.tell()
}

// tell emits the combined host status once every server has reported. mu must be held.
func (m *merger) tell() {
	all := flow.Answer{Caught: true}
	for _, p := range m.parts {
		if !p.told {
			return
		}
		all.Hosts += p.hosts
		all.Silent = append(all.Silent, p.silent...)
	}
	for server, p := range m.parts {
		if p.problem != "" {
			all.Silent = append(all.Silent, "server "+server+": "+p.problem)
		}
	}
	slices.Sort(all.Silent)
	m.box.Put(all)
}
