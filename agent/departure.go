package agent

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/meshpb"
)

// DrainTimeout is the longest that a host waits for its callers to finish before it shuts down. It fits in the 30 seconds that clouds
// give a preempted machine.
const DrainTimeout = 20 * time.Second

const (
	// goodbyeTimeout is how long one server has to record a goodbye. After a shutdown, the agent tries servers for up to twice as long.
	goodbyeTimeout = 1500 * time.Millisecond
	// announceTimeout is how long the servers have to record the drain. Without that, callers won't stop, so waiting is pointless.
	announceTimeout = 3 * time.Second
	// drainSettle is how long callers get to learn about the drain. blindSettle applies if their connections can't be counted.
	drainSettle = 2 * time.Second
	blindSettle = 5 * time.Second
	drainPoll   = 100 * time.Millisecond
)

var errNotAnnounced = errors.New("no server recorded the drain, so callers will fail over only when this host's proxy stops")

// DetectShutdown sets the function that reports whether the machine is shutting down. The agent calls it when it is asked to stop. If it
// returns true, the agent drains its instances and removes them from the catalog. Call DetectShutdown before Run.
func (a *Agent) DetectShutdown(machineStopping func(context.Context) bool) {
	a.machineStopping = machineStopping
}

// departure tells the servers that the agent is stopping, and drains the host if the machine is shutting down. The drain isn't saved,
// so the host comes back undrained.
type departure struct {
	log     *slog.Logger
	session string
	view    *view.View
	dial    func(server string) (*grpc.ClientConn, error)
	// reregister resends the registrations, and registered reports whether a server has received the latest ones.
	reregister func()
	registered func() bool
	// inbound counts the connections from callers.
	inbound func() (int, error)

	services       func() *source.Snapshot
	recordShutdown func()

	draining atomic.Bool
	// running holds the services from the start of the drain.
	running atomic.Pointer[source.Snapshot]

	mu      sync.Mutex // held during a drain
	drained bool
	servers []string // where to announce the shutdown, in order
}

func (h *host) newDeparture() *departure {
	address, _ := netip.ParseAddr(h.cfg.Proxy.MeshAddress) // it may be empty
	return &departure{
		log: h.log, session: h.session, view: h.view, dial: h.identity.Dial, reregister: h.reregister.Announce,
		registered: func() bool {
			connection, _ := h.view.Connection()
			return connection != nil && h.syncer.Status().Current
		},
		inbound:        func() (int, error) { return procnet.Accepted(address, h.cfg.Proxy.MeshPort) },
		services:       func() *source.Snapshot { return h.services.Snapshot() },
		recordShutdown: func() { h.outage.RecordShutdown() },
	}
}

// withStopped adds the services that have disappeared since the drain started, as containers do during a shutdown. That preserves their
// registrations and certificates, which they need if the host boots before the servers.
func (d *departure) withStopped(current *source.Snapshot) *source.Snapshot {
	running := d.running.Load()
	if running == nil {
		return current
	}

	present := map[string]bool{}
	for _, service := range current.WithExcluded().Services {
		present[source.Key(service.Definition)] = true
	}

	return current.With(slices.DeleteFunc(slices.Clone(running.Services), func(service source.Service) bool {
		return present[source.Key(service.Definition)]
	}))
}

// withHeldTopics is like withStopped, for subscriptions.
func (d *departure) withHeldTopics(topics []view.Topic) []view.Topic {
	if !d.draining.Load() {
		return topics
	}

	held := d.view.Reported()
	topics = slices.AppendSeq(topics, held.Topics())
	slices.SortFunc(topics, view.Topic.Compare)

	return fitTopics(slices.Compact(topics), held.Has)
}

// begin runs when the agent is asked to stop, while all of its parts are still running. machineStopping may be nil.
func (d *departure) begin(ctx context.Context, machineStopping func(context.Context) bool) {
	if d.draining.Load() || machineStopping != nil && machineStopping(ctx) {
		if err := d.drain(ctx); err != nil {
			d.log.WarnContext(ctx, "cannot drain this host", slog.Any("error", err))
		}
		return
	}
	if c, _ := d.view.Connection(); c != nil {
		d.report(ctx, d.goodbye(ctx, c.Client, false))
	}
}

// drain marks all instances as draining, and waits until callers have closed their connections. Only the first complete call waits.
func (d *departure) drain(ctx context.Context) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.drained {
		return nil
	}
	d.log.InfoContext(ctx, "the machine is shutting down; draining its instances")
	d.servers = slices.Clone(d.view.Snapshot().AnnouncedServers())
	rand.Shuffle(len(d.servers), func(i, j int) { d.servers[i], d.servers[j] = d.servers[j], d.servers[i] })
	d.running.CompareAndSwap(nil, d.services())
	d.draining.Store(true)
	d.view.RetryNow() // after an outage, the backoff can be longer than announceTimeout
	d.reregister()
	d.recordShutdown()
	err := d.awaitCallers(ctx)
	d.drained = ctx.Err() == nil
	if c, _ := d.view.Connection(); c != nil {
		d.servers = slices.Insert(slices.DeleteFunc(d.servers, func(s string) bool { return s == c.Server }), 0, c.Server)
	}
	return err
}

func (d *departure) awaitCallers(ctx context.Context) error {
	began := time.Now()
	var announced time.Time
	for retry.Sleep(ctx, drainPoll) {
		if announced.IsZero() {
			if d.registered() {
				announced = time.Now()
			} else if time.Since(began) > announceTimeout {
				return errNotAnnounced
			}
			continue
		}
		if time.Since(announced) < drainSettle {
			continue
		}
		switch open, err := d.inbound(); {
		case err == nil && open == 0, err != nil && time.Since(announced) >= blindSettle:
			return nil
		case time.Since(began) >= DrainTimeout:
			d.log.WarnContext(ctx, "callers are still connected after the drain timeout; continuing the shutdown", slog.Int("connections", open))
			return nil
		}
	}
	return ctx.Err()
}

// finish announces a shutdown. It runs after all parts have stopped, because an open stream would reconnect and acquire a new lease.
func (d *departure) finish(ctx context.Context) {
	d.mu.Lock()
	defer d.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, 2*goodbyeTimeout)
	defer cancel()
	var err error
	for _, server := range d.servers {
		var conn *grpc.ClientConn
		if conn, err = d.dial(server); err == nil {
			err = d.goodbye(ctx, meshpb.NewMeshClient(conn), true)
			_ = conn.Close()
		}
		if err == nil || ctx.Err() != nil {
			break
		}
	}
	d.report(ctx, err)
}

func (d *departure) goodbye(ctx context.Context, client meshpb.MeshClient, shutdown bool) error {
	ctx, cancel := context.WithTimeout(ctx, goodbyeTimeout)
	defer cancel()
	_, err := client.Goodbye(ctx, &meshpb.GoodbyeRequest{Session: d.session, Shutdown: shutdown})
	return err
}

// report logs a failed goodbye.
func (d *departure) report(ctx context.Context, err error) {
	if err != nil {
		d.log.WarnContext(ctx, "cannot tell the servers that this agent is stopping; they will notice when its lease expires", slog.Any("error", err))
	}
}
