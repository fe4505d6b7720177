package feed

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/certstore"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/proxy/ratelimit"
)

const (
	// minRetry and maxRetry bound the wait before the client tries the agent's socket again. That is cheap, as the socket is local, and a
	// restarted agent should not wait for its proxy.
	minRetry = 50 * time.Millisecond
	maxRetry = time.Second
	// defaultAloneAfter gives an agent enough time to send its plan. Without an agent, it lets the proxy serve within 500 ms of a crash.
	defaultAloneAfter = 250 * time.Millisecond
)

// A Handler applies plans. It is called from a single goroutine.
type Handler interface {
	// Apply applies a whole update, or returns an error and changes nothing.
	Apply(ctx context.Context, u Update) (Result, error)
}

// Update is the complete state that a proxy must run, rather than a delta. Updates share memory, so a handler must not modify them.
type Update struct {
	Config proxy.Config
	Keys   []*ca.Leaf
	// Sockets are the listening sockets, by listener name. The Client owns them, and may close them after Apply: a handler duplicates those
	// that it uses, as net.FileListener does. A listener has no entry if its socket can't currently be opened.
	Sockets map[string]*os.File
	// Alone is set if the agent is unavailable and the plan came from the disk cache.
	Alone bool
	// Change is how the update differs from the last one that was applied. A handler may use it to skip work.
	Change delta.Change
}

// Result is the outcome of applying an Update.
type Result struct {
	// Closed is how many live connections and streams the update cut.
	Closed uint64
	// Open is how many connections are open.
	Open int
}

// ClientConfig configures a Client.
type ClientConfig struct {
	// Socket is the path of the agent's feed. Required.
	Socket string
	// Dialer, if set, reaches Socket on a simulated host, where the client opens no listening sockets.
	Dialer system.Dialer
	// Proxy is the ID of this proxy. Required.
	Proxy string
	// Version is reported to the agent.
	Version string
	// Log is required.
	Log *slog.Logger
	// Watcher serves the agent's queries. It may be nil.
	Watcher Watcher
	// Leaving counts the connections that depend on the plan's Leaving root. It may be nil.
	Leaving func() int
	// Following is told whether the process runs the latest plan of an attached agent. It must not block, and may be nil.
	Following func(bool)
	// Cache persists the plan and keys. If nil, nothing is persisted.
	Cache *DiskCache
	// Sockets are listening sockets that another process has passed, by listener name. The Client owns them from now on.
	Sockets map[string]*os.File
	// State is the first state of the process; Active by default.
	State State
	// Restart is called when the agent asks this process to replace itself. It must not block. It calls done once, from any goroutine, with
	// the PID of the new process, or with the error that prevented the restart.
	Restart func(done func(pid int, err error))
	// RateLimits receives its shares from the agent. It may be nil.
	RateLimits *ratelimit.Set
	// Certificates receives the ingress gateway certificates. It may be nil.
	Certificates *certstore.Store
	// AloneAfter is how long to wait for an agent's plan before the plan on disk is used; 250 ms.
	AloneAfter time.Duration
}

// Client is mesh-proxy's end of the feed.
type Client struct {
	cfg             ClientConfig
	session         string
	saver           *planSaver
	reportPending   chan struct{} // capacity 1; signals that there is something to report
	problemsChanged chan struct{} // capacity 1
	pushBacks       chan PushBack
	closeRequests   chan CloseSessions // capacity 1

	mu        sync.Mutex
	state     SetTo // as of Report
	restarted []Restarted
	problems  []catalog.Problem
	newLosses lossCounts

	// Only the goroutine of Run uses these fields.
	parts       delta.Parts // of the plan in force
	config      proxy.Config
	keys        map[spiffe.ID]clientKey
	leaves      []*ca.Leaf // of keys, sorted by identity; never modified
	sockets     map[string]*os.File
	own         map[string]bool // the sockets that the agent did not pass
	running     bool            // a plan was applied
	alone       bool
	lastApplied Applied // the last answer
	shares      savedShares
	// unsentLosses are logged, and wait for an agent.
	unsentLosses lossCounts
	// cached is the plan loaded from disk. It is cleared once a plan is applied.
	cached  []proxy.Part
	pending *pendingPlan
	sums    bool // the last plan's Plan.Sum
	conn    *conn
	failed  map[string]string // by listener: why it could not be opened
	// answering holds the cancel function of each query in progress. pieces carries the response chunks to send.
	answering map[uint64]context.CancelFunc
	pieces    chan Answer
	answers   sync.WaitGroup
	// certificates is the hash of the certificates in use. arriving collects the frames of the next set.
	certificates string
	arriving     []tlscert.Bundle
}

type clientKey struct {
	hash    string
	encoded []byte // the Key as JSON, so that a save encodes only new keys
}

// NewClient returns a client that does nothing until Run.
func NewClient(cfg ClientConfig) *Client {
	if cfg.AloneAfter == 0 {
		cfg.AloneAfter = defaultAloneAfter
	}
	c := &Client{
		cfg: cfg, session: rand.Text(), reportPending: make(chan struct{}, 1), saver: newPlanSaver(cfg.Cache, cfg.Log),
		keys: map[spiffe.ID]clientKey{}, sockets: map[string]*os.File{}, own: map[string]bool{}, problemsChanged: make(chan struct{}, 1),
		failed: map[string]string{}, answering: map[uint64]context.CancelFunc{}, pieces: make(chan Answer),
		pushBacks: make(chan PushBack, maxQueuedPushBacks), closeRequests: make(chan CloseSessions, 1), unsentLosses: lossCounts{},
	}
	c.state.To = cmp.Or(cfg.State, Active)
	for name, file := range cfg.Sockets {
		c.sockets[name], c.own[name] = file, true
	}
	return c
}

// Session returns the name of this process in the agent's status.
func (c *Client) Session() string { return c.session }

// event is a message from the goroutine that reads from the agent to the goroutine that owns the state.
type event struct {
	conn  *conn // a new session, or nil
	frame Frame
	files []*os.File
	err   error // the session ended, or could not start
}

// Run connects to the agent, reconnecting as needed, and passes every plan to h. Without an agent, it starts from the cached plan and
// opens the sockets itself. It blocks until ctx is done and then returns nil. It fails only if other users can read the cache.
// It doesn't stop h. Call it only once.
func (c *Client) Run(ctx context.Context, h Handler) error {
	if c.cfg.Cache != nil {
		if err := c.cfg.Cache.CheckMode(); err != nil {
			return err
		}
		c.loadCache(ctx)
	}
	c.loadCertificates(ctx)
	defer c.closeSockets()
	events := make(chan event)
	// The connection outlives the loop, which sends the last frame.
	connCtx, disconnect := context.WithCancel(context.WithoutCancel(ctx))
	var g errgroup.Group
	g.Go(func() error { return c.connect(connCtx, events) })
	g.Go(func() error {
		defer disconnect()
		return c.loop(ctx, h, events)
	})
	return g.Wait()
}

// Report sends the process's state to the agent, now or as soon as the agent connects. A draining process gives up its sockets
// permanently. Report does not block, and may be called from any goroutine.
func (c *Client) Report(state SetTo) {
	c.mu.Lock()
	c.state = state
	c.mu.Unlock()
	c.wake()
}

func (c *Client) wake() {
	select {
	case c.reportPending <- struct{}{}:
	default:
	}
}

// report sends the agent the pending results of Report, ReportLoss and Restart.
func (c *Client) report(ctx context.Context) {
	c.mu.Lock()
	state, restarted := c.state, c.restarted
	c.restarted = nil
	c.mu.Unlock()
	if state.To == Draining {
		// Another process now accepts on these sockets. If none does, new connections must be refused rather than left hanging.
		c.closeSockets()
	}
	state.Lost = c.takeLosses(ctx)
	c.write(ctx, Frame{State: &state})
	for _, r := range restarted {
		c.write(ctx, Frame{Restarted: &r})
	}
}

// restart asks this process to replace itself.
func (c *Client) restart(id uint64) {
	c.cfg.Restart(func(pid int, err error) {
		r := Restarted{ID: id, PID: pid}
		if err != nil {
			r.Error = err.Error()
		}
		c.mu.Lock()
		c.restarted = append(c.restarted, r)
		c.mu.Unlock()
		c.wake()
	})
}

// loop owns the client's state, and turns events into updates.
func (c *Client) loop(ctx context.Context, h Handler, events <-chan event) error {
	defer c.answers.Wait()
	defer c.forgetQueries()
	alone := time.NewTimer(c.cfg.AloneAfter)
	defer alone.Stop()
	ticker := time.NewTicker(maxRetry)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			c.Flush(ctx)
			c.report(ctx)
			c.bye()
			return nil
		case <-c.saver.timer.C:
			if c.now() != Draining {
				c.saver.flush(ctx)
			}
		case <-c.reportPending:
			c.report(ctx)
		case <-c.problemsChanged:
			c.answer(ctx, Applied{Open: c.lastApplied.Open})
		case request := <-c.pushBacks:
			c.write(ctx, Frame{PushBack: &request})
		case <-alone.C:
			c.bootFromCache(ctx, h)
		case <-c.pollDue(ticker):
			c.poll(ctx, h)
		case a := <-c.pieces:
			c.piece(ctx, a)
		case ev := <-events:
			switch {
			case ev.conn != nil:
				c.attached(ctx, ev.conn)
			case ev.err != nil:
				c.detached(ctx, ev.err)
				c.bootFromCache(ctx, h)
			default:
				c.frame(ctx, h, ev)
			}
		}
	}
}

// connect keeps reconnecting to the agent, and forwards its frames as events. It closes every session.
func (c *Client) connect(ctx context.Context, events chan<- event) error {
	backoff := retry.Backoff{Min: minRetry, Max: maxRetry, Jitter: retry.Spread}
	for ctx.Err() == nil {
		started := time.Now()
		err := c.readSession(ctx, events)
		if time.Since(started) > maxRetry {
			backoff.Reset()
		}
		select {
		case events <- event{err: err}:
		case <-ctx.Done():
			return nil
		}
		backoff.Wait(ctx)
	}
	return nil
}

func (c *Client) readSession(ctx context.Context, events chan<- event) error {
	uc, err := system.DialWith(ctx, c.cfg.Dialer, c.cfg.Socket)
	if err != nil {
		return fmt.Errorf("connect to the agent: %w", err)
	}
	conn := newConn(uc)
	conn.readLimit = maxPlanFrame
	defer conn.close()
	stop := context.AfterFunc(ctx, func() { _ = uc.SetReadDeadline(time.Now()) })
	defer stop()
	ev := event{conn: conn}
	for {
		select {
		case events <- ev:
		case <-ctx.Done():
			closeFiles(ev.files)
			return nil
		}
		f, files, err := conn.read()
		if err != nil {
			return fmt.Errorf("read from the agent: %w", err)
		}
		ev = event{frame: f, files: files}
	}
}

// attached sends the Hello to the agent.
func (c *Client) attached(ctx context.Context, conn *conn) {
	c.conn, c.pending, c.arriving = conn, nil, nil
	hello := Hello{
		Proxy: c.cfg.Proxy, Session: c.session, PID: os.Getpid(), Version: c.cfg.Version, FeatureLevel: catalog.FeatureLevel,
		State: c.now(), Parts: map[string]string{}, Keys: map[string]string{}, Applied: c.config.Position,
		Certificates: c.certificates,
	}
	hello.First = c.cfg.State != Starting
	for _, p := range c.parts.All() {
		hello.Parts[p.Key()] = p.Hash
	}
	for id, k := range c.keys {
		hello.Keys[id.String()] = k.hash
	}
	c.write(ctx, Frame{Hello: &hello})
	c.mu.Lock()
	hasDetails := c.state.Outlook != Outlook{} || c.state.Roster != nil
	c.mu.Unlock()
	if hello.State == Draining || hasDetails || len(c.unsentLosses) > 0 {
		c.report(ctx) // the deadline, too
	}
	// A restarted agent does not have the sockets that its predecessor passed. They are this process's own until the agent passes them again.
	for name := range c.sockets {
		c.own[name] = true
	}
	c.offer(ctx)
	c.cfg.Log.LogAttrs(ctx, slog.LevelInfo, "attached to the agent")
}

// now returns the state last passed to Report.
func (c *Client) now() State {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.state.To
}

func (c *Client) detached(ctx context.Context, err error) {
	if c.conn != nil {
		c.cfg.Log.LogAttrs(ctx, slog.LevelWarn, "lost connection to the agent; keeping the last configuration", slog.Any("error", err))
		defer c.Flush(ctx) // the next process may have only the cache to start from
	}
	c.conn, c.pending = nil, nil
	c.reportFollowing(false)
	c.forgetQueries()
}

// write sends a frame, if there is an agent.
func (c *Client) write(ctx context.Context, f Frame) {
	if c.conn != nil {
		c.wrote(ctx, c.conn.write(f, nil))
	}
}

// wrote closes the session if a write failed. Then the reader reports its end.
func (c *Client) wrote(ctx context.Context, err error) {
	if err != nil {
		c.cfg.Log.LogAttrs(ctx, slog.LevelWarn, "cannot write to the agent", slog.Any("error", err))
		_ = c.conn.uc.Close()
	}
}

func (c *Client) bye() {
	if c.conn != nil {
		_ = c.conn.write(Frame{Bye: &Bye{}}, nil)
		_ = c.conn.uc.Close()
	}
}

// frame handles one message from the agent.
func (c *Client) frame(ctx context.Context, h Handler, ev event) {
	f := ev.frame
	switch {
	case f.Plan != nil:
		c.plan(ctx, h, f.Plan)
	case f.Keys != nil:
		err := c.takeKeys(f.Keys)
		if c.running {
			c.apply(ctx, h, c.config)
		}
		if err != nil {
			c.answer(ctx, Applied{Refused: err.Error()})
		}
		c.saveKeys(ctx)
	case f.Certificates != nil:
		c.takeCertificates(ctx, f.Certificates)
	case f.Sockets != nil:
		c.takeSockets(f.Sockets, ev.files)
		if c.running && c.usesAny(slices.Concat(f.Sockets.Names, f.Sockets.Close)) {
			c.apply(ctx, h, c.config)
		}
	case f.Close != nil:
		c.requestClose(*f.Close)
	case f.Query != nil:
		c.query(ctx, f.Query)
	case f.Shares != nil:
		c.share(ctx, f.Shares)
	case f.Restart != nil:
		c.restart(f.Restart.ID)
	default:
		closeFiles(ev.files)
		c.cfg.Log.LogAttrs(ctx, slog.LevelWarn, "agent sent a message that only a proxy should send")
	}
}

// apply reapplies the current plan with new keys or sockets.
func (c *Client) apply(ctx context.Context, h Handler, cfg proxy.Config) {
	res, err := h.Apply(ctx, c.update(cfg))
	a := Applied{Closed: res.Closed, Open: res.Open}
	if err != nil {
		a.Refused, a.RefusedPosition = err.Error(), cfg.Position
		c.cfg.Log.LogAttrs(ctx, slog.LevelError, "new keys or sockets were rejected", slog.Any("error", err))
	}
	c.answer(ctx, a)
}

func (c *Client) answer(ctx context.Context, a Applied) {
	a.Position, a.Digest = c.config.Position, c.parts.Sum()
	if !c.sums {
		a.Digest = c.parts.Digest()
	}
	if c.cfg.Leaving != nil {
		a.Leaving = c.cfg.Leaving()
	}
	a.Problems = c.currentProblems()
	c.lastApplied = a
	c.write(ctx, Frame{Applied: &a})
}

func (c *Client) update(cfg proxy.Config) Update {
	return Update{Config: cfg, Keys: c.leaves, Sockets: maps.Clone(c.sockets), Alone: c.alone}
}

// takeKeys stores the keys that it can parse, and returns an error for the rest.
func (c *Client) takeKeys(k *Keys) error {
	leaves := slices.Clone(c.leaves)
	find := func(id spiffe.ID) (int, bool) {
		return slices.BinarySearchFunc(leaves, id.String(), func(leaf *ca.Leaf, id string) int { return cmp.Compare(leaf.ID().String(), id) })
	}

	var errs []error
	for _, one := range k.Put {
		leaf, err := one.leaf()
		if err != nil {
			errs = append(errs, err)
			continue
		}
		encoded, err := json.Marshal(one)
		if err != nil {
			errs = append(errs, fmt.Errorf("encode the key for %s: %w", one.ID, err))
			continue
		}
		c.keys[one.ID] = clientKey{hash: one.hash(), encoded: encoded}
		if at, found := find(one.ID); found {
			leaves[at] = leaf
		} else {
			leaves = slices.Insert(leaves, at, leaf)
		}
	}
	for _, id := range k.Drop {
		delete(c.keys, id)
		if at, found := find(id); found {
			leaves = slices.Delete(leaves, at, at+1)
		}
	}
	c.leaves = leaves
	return errors.Join(errs...)
}

// loadCache reads the plan and the keys of the last run. It logs a damaged file, and does not use it.
func (c *Client) loadCache(ctx context.Context) {
	report := func(err error) {
		if !errors.Is(err, fs.ErrNotExist) {
			c.cfg.Log.LogAttrs(ctx, slog.LevelError, "ignoring cached state", slog.Any("error", err))
		}
	}
	parts, ignored, err := c.cfg.Cache.loadPlan()
	if err != nil {
		report(err)
	}
	if ignored > 0 {
		c.cfg.Log.LogAttrs(ctx, slog.LevelWarn,
			"ignoring the last change to the cached configuration, which is incomplete or damaged; the agent will send it again",
			slog.String("file", c.cfg.Cache.path(planFile)), slog.Int("bytes", ignored))
	}
	c.cached = parts
	keys, err := c.cfg.Cache.Keys()
	if err != nil {
		report(err)
	}
	if err := c.takeKeys(&Keys{Put: keys}); err != nil {
		report(err)
	}
}

func (c *Client) saveKeys(ctx context.Context) {
	if c.cfg.Cache == nil || c.now() == Draining {
		return
	}
	keys := make([][]byte, 0, len(c.keys))
	for _, k := range c.keys {
		keys = append(keys, k.encoded)
	}
	if err := c.cfg.Cache.saveEncodedKeys(keys); err != nil {
		c.cfg.Log.LogAttrs(ctx, slog.LevelError, "keys are in use but could not be saved to disk", slog.Any("error", err))
	}
}
