package view

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/meshpb"
)

// Timings of the stream. The server's Welcome overrides the first two.
const (
	defaultHeartbeat = 2 * time.Second
	defaultLease     = 10 * time.Second
	// welcomeTimeout is how long a server may take to send its first message.
	welcomeTimeout = 10 * time.Second
	// connectTimeout bounds connecting to a server, including the handshake. It is long because a server is busy when a whole fleet
	// connects, and more attempts would add to the load. Config.Dial gives up sooner on an unresponsive host.
	connectTimeout = 15 * time.Second
	// maxPause bounds the random pause before another server is tried.
	maxPause   = 250 * time.Millisecond
	minBackoff = 250 * time.Millisecond
	maxBackoff = 5 * time.Second
	// saveRetry is the delay before retrying a failed cache write.
	saveRetry = 5 * time.Second
	// saveAge is how far the saved Alive time may lag behind the latest one.
	saveAge = time.Minute
)

// Config configures a View.
type Config struct {
	Log *slog.Logger
	// Dir is where the view is cached. The zero Dir disables caching.
	Dir statedir.Dir
	// Dial returns a connection to the gRPC port of a server without waiting for it.
	// The View closes it. It should give up on TCP within seconds.
	Dial func(server string) (*grpc.ClientConn, error)
	// Servers returns the configured addresses, host:port. It is called before every
	// attempt. The addresses in the topic Servers are tried first.
	Servers func() []string
	// Hello returns the first message of a stream. The View adds the problems.
	Hello func() *meshpb.Hello
	// Heartbeat, if set, returns the next heartbeat. The View adds the time. It must not block.
	Heartbeat func() *meshpb.Heartbeat
	// ServerTime, if set, is called with a time that a server read from its clock after this host's clock showed sent,
	// and before the call. It must not block.
	ServerTime func(server string, sent, serverTime time.Time)
	// Services, if set, returns the host's services.
	Services func() []catalog.Definition
	// Cloned, if set, is called by Run with true when a server rejects this host as a clone, and with false when one accepts it.
	Cloned func(bool)
}

// Connection is the connection to the server that holds this node's lease. Other
// calls use it too, so that this host depends on one server only.
type Connection struct {
	Client meshpb.MeshClient
	Conn   grpc.ClientConnInterface
	Server string // the address
	ID     string // the ID that the server reported
	Since  time.Time
}

// Applied describes the configuration that one of this host's proxies has applied.
type Applied struct {
	Proxy           string
	Position        catalog.Position
	Refused         string
	RefusedPosition catalog.Position
	Closed          uint64
	// Confirmation comes from the Snapshot that the active plan was built from.
	Confirmation Confirmation
	// Mismatch explains why the proxy is known to be running something other than its plan.
	Mismatch string
}

// Status describes the connection to the servers, for display.
type Status struct {
	// Server and ServerID are empty while disconnected.
	Server   string `json:"server,omitempty"`
	ServerID string `json:"server_id,omitempty"`
	// Since is when the connection was made, or lost.
	Since time.Time `json:"since"`
	// Error is why the last attempt failed; kept until one succeeds.
	Error    string           `json:"error,omitempty"`
	Attempts int              `json:"attempts,omitempty"`
	Position catalog.Position `json:"position"`
	// Alive is when a server last confirmed that this host has the newest content;
	// it is zero if none ever has.
	Alive time.Time `json:"alive,omitzero"`
	// Refused is the reason that the servers rejected this node. It is empty if they are unreachable.
	Refused meshpb.Reason `json:"refused,omitempty"`
	// SaveError is why the newest view is not on disk.
	SaveError string `json:"save_error,omitempty"`
	// Resyncing is set while the host waits for a server to replace content that differs from the server's.
	Resyncing bool `json:"resyncing,omitempty"`
}

// View holds the latest values of the subscribed topics. It is safe for concurrent use.
type View struct {
	cfg Config

	changed      changes.Signal // a newer snapshot
	outgoing     changes.Signal // something to send: topics, applied or problems
	reconnection changes.Signal // another connection, or none
	signals      contentSignals
	retryNow     chan struct{} // see RetryNow

	// Only Run uses these fields.
	violated bool // the last stream ended with ErrProtocol
	servers  serverPicker
	moves    movePacer

	saving         sync.Mutex // guards the next two fields and the files; taken before mu
	savedDirectory *Directory
	journal        journal

	applying sync.Mutex // held from when a batch changes the session until its snapshot is set; taken before mu

	mu         sync.Mutex
	session    *session // of the latest stream
	snapshot   *Snapshot
	overlay    Overlay
	overlaid   *Snapshot // caches the overlay's result for snapshot
	unsaved    bool      // the snapshot has content that is not on disk
	alive      time.Time
	savedAlive time.Time // the alive that is on disk
	topics     []Topic
	applied    map[string]Applied
	report     *meshpb.Problems // immutable; see ReportProblems and ReportOldProxies
	probes     *meshpb.Probes   // merges the next two fields
	reachable  map[string]bool  // see ReportProbes
	returned   []string         // see ReportReturned
	connection *Connection
	links      []*serverLink // see track
	since      time.Time
	failure    string
	denial     string            // the last error with which a server rejected the node
	failures   map[string]string // by server, since the last connection
	refused    meshpb.Reason
	attempts   int
	saveError  string
	streams    uint64 // how many were opened
	resyncing  bool
}

// New returns an empty, disconnected View.
func New(cfg Config) *View {
	return &View{
		cfg: cfg, snapshot: &Snapshot{}, applied: map[string]Applied{}, failures: map[string]string{}, since: time.Now(),
		report: &meshpb.Problems{OldProxies: []byte("null")}, journal: journal{Journal: cfg.Dir.Journal(cacheFile, journalFile)},
		retryNow: make(chan struct{}, 1), moves: movePacer{interval: moveInterval},
	}
}

// RetryNow skips the current or next backoff between connection attempts, and resets the ones after it.
func (v *View) RetryNow() {
	select {
	case v.retryNow <- struct{}{}:
	default:
	}
}

// Snapshot returns the current content, including any overlay. It never returns nil.
func (v *View) Snapshot() *Snapshot {
	v.mu.Lock()
	defer v.mu.Unlock()

	if v.overlay == nil {
		return v.snapshot
	}

	if v.overlaid == nil {
		v.overlaid = v.overlay(v.snapshot)
	}

	return v.overlaid
}

// Changed returns a channel that is closed when there is a newer Snapshot. Call it before calling Snapshot.
func (v *View) Changed() <-chan struct{} { return v.changed.Next() }

// Connection returns the current connection, or nil if there is none, and a channel that is closed when it changes.
// It also returns nil while the servers lack their store or are silent. If the stream survives that, so does its Client.
func (v *View) Connection() (*Connection, <-chan struct{}) {
	changed := v.reconnection.Next()
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.connection, changed
}

// Subscribe replaces the set of topics. A removed topic's content is dropped only after a server confirms the new set, so a
// mistake in a file loses nothing while the servers are unreachable.
func (v *View) Subscribe(topics []Topic) {
	v.mu.Lock()
	defer v.mu.Unlock()

	if !slices.Equal(v.topics, topics) {
		v.topics = slices.Clone(topics)
		v.outgoing.Announce()
	}
}

// Live reports whether the server has sent all of the topics, and keeps them up to date. A topic that was recently removed stays
// in the Snapshot for a while, but isn't live.
func (v *View) Live(topics []Topic) bool {
	v.applying.Lock()
	defer v.applying.Unlock()

	v.mu.Lock()
	state, connected := v.session, v.connection != nil
	v.mu.Unlock()

	return connected && state.allLive(topics)
}

// ReportApplied tells the servers what a proxy runs now. The newest report of each
// proxy is sent, and sent again on every new stream.
//
// It first waits until the view is on disk. Otherwise, an agent that restarts after a power cut could undo a confirmed change.
// A disk that rejects writes doesn't block reports: the change is still enforced, and Status has the error.
func (v *View) ReportApplied(a Applied) {
	if v.Status().SaveError == "" {
		v.save(false)
	}

	v.mu.Lock()
	defer v.mu.Unlock()
	v.applied[a.Proxy] = a
	v.outgoing.Announce()
}

// HasReportedProxy reports whether ReportApplied has been called.
func (v *View) HasReportedProxy() bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	return len(v.applied) > 0
}

// ReportProblems sends the servers this host's problems, as a JSON list of catalog.Problem. The latest list is resent on every new stream.
func (v *View) ReportProblems(problems []byte) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.report = &meshpb.Problems{List: problems, OldProxies: v.report.GetOldProxies()}
	v.outgoing.Announce()
}

// ReportOldProxies sends the servers this host's old proxy processes, as a JSON list of catalog.OldProxy. Until the first call, the
// servers keep the list that they have.
func (v *View) ReportOldProxies(processes []byte) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.report = &meshpb.Problems{List: v.report.GetList(), OldProxies: processes}
	v.outgoing.Announce()
}

// Reconnect closes the current stream, if any, so that the next one presents the node's latest certificate and address.
func (v *View) Reconnect() {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, link := range v.links {
		link.cancel(errRenewed)
	}
}

// Status describes the connection and how old the policy may be.
func (v *View) Status() Status {
	v.mu.Lock()
	defer v.mu.Unlock()
	s := Status{
		Since: v.since, Error: v.failure, Refused: v.refused, Attempts: v.attempts, Position: v.snapshot.Position(),
		Alive: v.alive, SaveError: v.saveError, Resyncing: v.resyncing,
	}
	if c := v.connection; c != nil {
		s.Server, s.ServerID, s.Since = c.Server, c.ID, c.Since
	}
	return s
}

// Age is how long ago a server last confirmed that this host has the newest
// content; the second result is false if none ever did.
func (v *View) Age() (time.Duration, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return max(0, time.Since(v.alive)), !v.alive.IsZero()
}

// Run maintains a stream to a randomly chosen server until ctx is done. If the stream is lost or rejected, Run tries another
// server after a short random delay, and backs off once it has tried them all. It later returns to the server that it
// prefers. It always returns nil. Call it only once.
func (v *View) Run(ctx context.Context) error {
	var background sync.WaitGroup
	defer background.Wait()

	background.Go(func() { v.keep(ctx) })

	for link := v.search(ctx, "", nil); link != nil; {
		previous := link
		link = v.follow(ctx, previous)

		background.Go(previous.drain)
	}

	return nil
}

// follow uses a link until a server has accepted another one, which it returns. It returns nil once ctx is done.
func (v *View) follow(ctx context.Context, link *serverLink) *serverLink {
	stop := v.serve(ctx, link)
	defer stop()

	for {
		next, err := v.awaitMove(ctx, link)
		if err == nil {
			v.cfg.Log.InfoContext(ctx, "moving to another server to rebalance", slog.String("from", link.address))
			return next
		}

		v.withdraw(link)

		if ctx.Err() != nil {
			return nil
		}

		if next := v.failOver(ctx, link, err); next != nil || ctx.Err() != nil {
			return next
		}

		v.activate(ctx, link)
	}
}

// failOver returns a replacement for a link that has failed with err, or nil if the link recovers first or ctx is done.
// A silent link stays open in the meantime, because all servers may be frozen.
func (v *View) failOver(ctx context.Context, link *serverLink, err error) *serverLink {
	if errors.Is(err, errRenewed) || errors.Is(err, errRestored) {
		v.servers.Restart() // this server is healthy
	} else {
		v.recordFailure(link.address, err)
		v.servers.Fail(link.address, true, time.Now())
		v.moves.Fail(time.Now())
	}

	if !errors.Is(err, errSilent) {
		link.close()
		return v.search(ctx, link.address, err)
	}

	silent, stop := link.watchdog.UntilRecovered(ctx)
	defer stop()

	return v.search(silent, link.address, err)
}

// search tries servers until one accepts the node. It returns nil once ctx is done. lost is the server of the previous
// link, if there was one, and lostErr is why that link failed.
func (v *View) search(ctx context.Context, lost string, lostErr error) *serverLink {
	var leaderless string // the last server in this round that had no quorum
	if reason, _ := meshpb.ReasonOf(lostErr); reason == meshpb.ReasonNoQuorum {
		leaderless = lost
	}
	backoff, first := retry.Backoff{Min: minBackoff, Max: maxBackoff, Jitter: retry.EqualJitter}, lost == ""
	for ctx.Err() == nil {
		server, again := v.servers.Pick(v.Snapshot().AnnouncedServers(), v.cfg.Servers(), time.Now())
		if server == "" {
			v.recordFailure("", errors.New("no known servers"))
		}
		var wait time.Duration
		switch {
		case again && leaderless != "":
			// Spend the backoff at a server that will admit this host as soon as it has a quorum.
			server, leaderless = leaderless, ""
			wait = backoff.Next()
		case server == "" || again && !first:
			v.backOff(ctx, &backoff, backoff.Next())
		case !first:
			retry.Sleep(ctx, retry.FullJitter(maxPause))
		}
		if server == "" || ctx.Err() != nil {
			continue
		}
		first = false
		started := time.Now()
		link, err := v.open(ctx, server, wait)
		v.reportVerdict(err)
		if err == nil || ctx.Err() != nil {
			return link
		}
		v.recordFailure(server, err)
		v.servers.Fail(server, false, time.Now())
		v.moves.Fail(time.Now())
		if reason, _ := meshpb.ReasonOf(err); reason == meshpb.ReasonNoQuorum {
			leaderless = server
		}
		if remaining := wait - time.Since(started); remaining > 0 { // the server is down
			v.backOff(ctx, &backoff, remaining)
		}
	}
	return nil
}

// backOff waits for delay, unless RetryNow is called or ctx is done.
func (v *View) backOff(ctx context.Context, backoff *retry.Backoff, delay time.Duration) {
	select {
	case <-time.After(delay):
	case <-v.retryNow:
		backoff.Reset()
	case <-ctx.Done():
	}
}

// recordFailure records why there is no stream, and logs the first failure of each server
// and every change of its cause.
func (v *View) recordFailure(server string, err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.refused, _ = meshpb.ReasonOf(err)
	denied := v.refused == meshpb.ReasonNodeUnknown || v.refused == meshpb.ReasonNodeReplaced || v.refused == meshpb.ReasonNodeRevoked
	if s, ok := status.FromError(err); ok {
		err = fmt.Errorf("%s: %s", s.Code(), s.Message())
	}
	message := err.Error()
	if server != "" {
		message = server + ": " + message
	}
	if v.attempts == 0 {
		v.since = time.Now()
	}
	v.attempts++
	if v.failures[server] != message {
		v.cfg.Log.Warn("not connected to a server; using the last known state", slog.String("server", server), slog.Any("error", err),
			slog.Int("attempts", v.attempts))
	}
	v.failure, v.failures[server] = message, message
	// A server that is down must not hide why the others reject this node.
	if denied {
		v.denial = message
	} else if v.denial != "" {
		v.failure += "; previous error: " + v.denial
	}
}

func (v *View) setConnection(c *Connection) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.connection = c
	if c == nil {
		v.since = time.Now()
	} else {
		v.failure, v.denial, v.refused, v.attempts = "", "", "", 0
		clear(v.failures)
	}
	v.reconnection.Announce()
}

// set replaces the snapshot. Only content changes are written to disk immediately.
func (v *View) set(s *Snapshot, content bool, alive time.Time) {
	v.mu.Lock()
	defer v.mu.Unlock()
	// The first Alive is also written immediately, because a restarted agent needs it to know how old the policy is.
	first := v.alive.IsZero() && !alive.IsZero()
	changed := content || first || s.position != v.snapshot.position || s.confirmation != v.snapshot.confirmation
	if content {
		v.signals.announce(v.snapshot, s)
	}
	v.snapshot, v.unsaved = s, v.unsaved || content
	v.overlaid = nil
	if !alive.IsZero() {
		v.alive = alive
	}
	if changed {
		v.changed.Announce()
	}
}

// keep saves the content whenever it changes, the latest Alive periodically, and both at shutdown.
func (v *View) keep(ctx context.Context) {
	defer v.save(true)
	ticker := time.NewTicker(saveAge)
	defer ticker.Stop()
	for {
		changed := v.Changed()
		var again <-chan time.Time
		if !v.save(false) {
			again, changed = time.After(saveRetry), nil
		}
		select {
		case <-ctx.Done():
			return
		case <-changed:
		case <-again:
		case <-ticker.C:
		}
	}
}
