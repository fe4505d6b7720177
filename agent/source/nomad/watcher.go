package nomad

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/internal/changes"
)

const (
	retryPause  = time.Second
	callTimeout = 10 * time.Second
	// blockFor is how long Nomad may block a query while nothing changes. queryGap is the minimum time between two queries.
	blockFor = 30 * time.Second
	queryGap = 20 * time.Millisecond
	// checkInterval is how often the client is polled for check results, which don't support blocking queries.
	checkInterval = time.Second
	// networkInterval is how often to poll for a new allocation's network. Nomad creates it before
	// starting the tasks, but reports it only later.
	networkInterval = 20 * time.Millisecond
	networkTimeout  = time.Minute
)

// Host provides the agent's container state, because the engine creates the network namespace of tasks
// that use the Docker driver. *source.Set implements it.
type Host interface {
	Snapshot() *source.Snapshot
	Changed() <-chan struct{}
}

// Watcher watches a Nomad client's allocations. It implements source.Source.
type Watcher struct {
	source.Latest
	cfg     Config
	host    func() Host
	connect Connect
	changed changes.Signal
	proxies proxyList

	mu          sync.Mutex
	allocations []allocation                      // nil until Nomad has responded
	crashed     []allocation                      // those that have ended after a recent crash
	results     map[string]map[string]checkResult // by allocation and check
	failed      [2]error                          // errors from reading allocations and check results
}

// New returns a Watcher for a valid configuration. Only Run calls host.
func New(cfg Config, host func() Host, connect Connect) *Watcher {
	return &Watcher{cfg: cfg, host: host, connect: connect}
}

// Name implements source.Source.
func (*Watcher) Name() string { return "nomad" }

// Run implements source.Source.
func (w *Watcher) Run(ctx context.Context) error {
	again := time.AfterFunc(networkInterval, w.changed.Announce)
	defer again.Stop()
	var g errgroup.Group
	for _, run := range []func(context.Context) error{
		changes.Every(retryPause, func(ctx context.Context) {
			err := w.followAllocations(ctx)
			w.update(ctx, func() { w.failed[0] = err })
		}),
		changes.Every(checkInterval, func(ctx context.Context) {
			w.mu.Lock()
			all := w.allocations
			w.mu.Unlock()
			if all != nil {
				w.readChecks(ctx, all)
			}
		}),
		changes.Follow(func(context.Context) {
			if w.publish() {
				again.Reset(networkInterval)
			}
		}, w.changed.Next, w.host().Changed),
		w.followConnect,
	} {
		g.Go(func() error { return run(ctx) })
	}
	return g.Wait()
}

// update applies a change to the state, unless the agent is stopping, which makes every call fail.
func (w *Watcher) update(ctx context.Context, change func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if ctx.Err() == nil {
		change()
		w.changed.Announce()
	}
}

// get decodes a response into answer and returns its Nomad index.
func get(ctx context.Context, api source.API, path string, query url.Values, answer any) (uint64, error) {
	timeout := callTimeout
	if query.Has("wait") {
		timeout += blockFor
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	header, err := api.Get(ctx, path, query, answer)
	if errors.Is(err, source.ErrForbidden) {
		err = fmt.Errorf("%w; the token in nomad.token_file needs read access to the agent, nodes and jobs (see docs/guide/nomad.md)", err)
	}
	index, _ := strconv.ParseUint(header.Get("X-Nomad-Index"), 10, 64)
	if err == nil && query.Has("index") && header.Get("X-Nomad-Index") == "0" {
		// Such a response is a successful, empty list, which would remove every service on the host.
		err = errors.New("the Nomad client responded without asking its servers, as it does while it shuts down")
	}
	return index, err
}

// followAllocations watches allocations through Nomad's leader, which learns of a stop before the
// client does. It returns on the first failure.
func (w *Watcher) followAllocations(ctx context.Context) error {
	node, index := "", uint64(0)
	for ctx.Err() == nil {
		api, err := w.cfg.api()
		if err != nil {
			return err
		}
		if node == "" {
			node, err = w.node(ctx, api)
		}
		var all []allocation
		first := index == 0
		if err == nil {
			query := url.Values{"index": {strconv.FormatUint(index, 10)}, "wait": {blockFor.String()}}
			index, err = get(ctx, api, "/v1/node/"+url.PathEscape(node)+"/allocations", query, &all)
		}
		all = slices.DeleteFunc(all, func(a allocation) bool { return a.ended() && !a.crashedRecently() })
		if err == nil {
			err = w.expandAll(ctx, api, node, all)
		}
		if api.Transport.CloseIdleConnections(); err != nil {
			return err
		}
		index = max(index, 1)
		slices.SortFunc(all, func(a, b allocation) int { return cmp.Compare(a.ID, b.ID) })
		crashed := slices.DeleteFunc(slices.Clone(all), func(a allocation) bool { return !a.ended() })
		all = append([]allocation{}, slices.DeleteFunc(all, allocation.ended)...)
		if first {
			w.readChecks(ctx, all) // otherwise an agent restart would make instances critical
		}
		w.update(ctx, func() { w.allocations, w.crashed, w.failed[0] = all, crashed, nil })
		select {
		case <-ctx.Done():
		case <-time.After(queryGap):
		}
	}
	return nil
}

// node returns the client's node ID. It verifies that Nomad knows the node, because Nomad reports no allocations for an unknown one.
func (w *Watcher) node(ctx context.Context, api source.API) (string, error) {
	var self struct {
		Stats struct {
			Client struct {
				NodeID string `json:"node_id"`
			}
		}
	}
	if w.cfg.NodeID == "" {
		if _, err := get(ctx, api, "/v1/agent/self", nil, &self); err != nil {
			return "", err
		}
	}
	id := cmp.Or(w.cfg.NodeID, self.Stats.Client.NodeID)
	if id == "" {
		return "", fmt.Errorf("%s is not a Nomad client: set nomad.address to the client on this host", api.URL)
	}
	_, err := get(ctx, api, "/v1/node/"+url.PathEscape(id), nil, nil)
	return id, err
}

// readChecks reads the results of Nomad's checks. Results that can't be read keep their previous values.
func (w *Watcher) readChecks(ctx context.Context, all []allocation) {
	api, err := w.cfg.api()
	if err != nil {
		w.update(ctx, func() { w.failed[1] = err })
		return
	}
	defer api.Transport.CloseIdleConnections()

	w.mu.Lock()
	before := w.results
	w.mu.Unlock()
	results := map[string]map[string]checkResult{}
	silent := false
	for _, a := range all {
		if results[a.ID] = before[a.ID]; silent || !a.checked() {
			continue
		}
		var now map[string]checkResult
		switch _, failed := get(ctx, api, "/v1/client/allocation/"+url.PathEscape(a.ID)+"/checks", url.Values{"namespace": {a.Namespace}}, &now); {
		case errors.Is(failed, source.ErrNotFound): // it has just stopped, or the client has not restored it yet
		case failed != nil: // an error for this allocation must not freeze the health of others
			err, silent = cmp.Or(err, failed), errors.Is(failed, context.DeadlineExceeded)
		case len(now) > 0:
			for id, r := range now {
				if was, ok := before[a.ID][id]; ok && r.Status == "pending" {
					now[id] = was // a restarted client starts its checks from scratch
				}
			}
			results[a.ID] = now
		}
	}
	w.update(ctx, func() { w.results, w.failed[1] = results, err })
}

// publish publishes the running services, and reports whether a network is about to appear.
func (w *Watcher) publish() (soon bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	failed := cmp.Or(w.failed[:]...)
	if w.allocations == nil {
		if failed != nil {
			w.Fail(failed)
		}
		return false
	}
	var state source.State
	if failed != nil {
		state.SetError(failed)
	}
	containers := map[string]source.Group{}
	for _, g := range w.host().Snapshot().Groups {
		if g.NomadTask == "" {
			containers[g.Container] = g
		}
	}
	report := connectReport{namespaces: map[string]string{}}
	registered := w.connect.registered()
	for _, a := range w.allocations {
		p := placement{allocation: a, cfg: w.cfg, containers: containers, results: w.results[a.ID], connect: w.connect, registered: registered}
		report.namespaces[a.ID] = a.Namespace
		waits := p.addTo(&state)
		waits = p.addProxies(&state, &report) || waits
		soon = waits && time.Since(time.Unix(0, a.CreateTime)) < networkTimeout || soon
	}
	for _, a := range slices.Concat(w.allocations, w.crashed) {
		state.Crashes = append(state.Crashes, placement{allocation: a, cfg: w.cfg, connect: w.connect}.crashes()...)
	}
	w.proxies.set(report)
	w.Publish(state)
	return soon
}
