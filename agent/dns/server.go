// Package dns serves DNS for mesh names and, optionally, Consul's names from the host's local state. It forwards other names for
// containers. For the host it does so only on request, so that by default the host's name resolution does not depend on the agent.
package dns

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	wire "github.com/miekg/dns"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/singleflight"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
)

const (
	// timeout is how long a first query waits for the servers. Stub resolvers wait 5 s.
	timeout = 2 * time.Second
	// remoteTimeout replaces it for lookups in other datacenters.
	remoteTimeout = 1750 * time.Millisecond
	// maxWaiting limits such queries, and maxStreams limits TCP connections, per address.
	maxWaiting = 256
	maxStreams = 128
	// maxQueued limits the UDP queries, on all addresses, that wait because maxWaiting or maxForwarding is reached. It covers a
	// full receiveBuffer, which a restarted agent reads all at once.
	maxQueued = 4096
	// queueTimeout is how long they wait. It is longer than it takes to detect a dead recursor.
	queueTimeout = 3 * time.Second
	// stopGrace is how long queries in progress may take once a listener stops. New queries aren't served during that time.
	stopGrace = 500 * time.Millisecond
	// streamIdle is how long a TCP client has to send its next query, and to read a response.
	streamIdle = 10 * time.Second
	// errorPause is the delay after an error such as "too many open files".
	errorPause = 20 * time.Millisecond
	// receiveBuffer is sized to queue the queries that arrive while the agent is down.
	receiveBuffer = 1 << 20
)

// View provides the state received from the servers. *view.View implements it.
type View interface {
	Snapshot() *view.Snapshot
	Changed() <-chan struct{}
	Connection() (*view.Connection, <-chan struct{})
}

// Host provides the parts of the agent that a Server depends on.
type Host struct {
	View View
	// Use subscribes to a destination on behalf of caller, which may be zero. It must not block.
	Use func(caller, destination catalog.Name) error
	// Captured reports whether traffic capture is on. It must not block.
	Captured func() bool
	// Reachable reports whether this host can connect to a quarantined node. It must not block.
	Reachable func(node string) bool
	// ResolvedRole returns what the proxy's role probes have found about an instance. It must not block, and may be nil.
	ResolvedRole func(catalog.InstanceKey) (proxy.ResolvedRole, bool)
	// Plan returns the newest plan of the proxy, which has the egress rules and their intentions.
	Plan func() proxy.Config
	// Consul and Datacenter are required if Config.Consul is set.
	Consul     ConsulCatalog
	Datacenter string
	// DefaultDatacenter is set if the operator has not configured that name. A peer mesh can then have it.
	DefaultDatacenter bool
	// Remote returns the records of another datacenter. It must not block. Along with consul.ErrNotLoaded, it may return a
	// channel that is closed when the call is worth repeating.
	Remote func(datacenter string) (ConsulRecords, <-chan struct{}, error)
	// Root is the directory that holds etc/resolv.conf. If it is empty, only Config.Recursors are used.
	Root string
	// Started is when the agent started. Queries that arrive right afterward wait for its first connection to a server.
	Started time.Time
}

// Server answers DNS queries on any number of sockets. It is safe for concurrent use.
type Server struct {
	cfg           Config
	host          Host
	consulDomains []string // fully qualified and lowercase
	decoded       *decoded
	answers       *prometheus.CounterVec
	queued        chan struct{}

	// Forwarding.
	configured []netip.AddrPort
	clients    []netip.Prefix
	system     systemResolver
	loops      loops
	exchanges  chan struct{}
	stranded   atomic.Bool // the host's last query found no usable recursor
}

// New returns a Server without sockets for a valid Config.
func New(cfg Config, host Host) *Server {
	s := &Server{
		cfg: cfg.WithDefaults(), host: host, decoded: newDecoded(),
		system: systemResolver{root: host.Root}, loops: loops{checks: map[netip.AddrPort]*loopCheck{}}, exchanges: make(chan struct{}, maxExchanges),
		queued: make(chan struct{}, maxQueued),
		answers: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "mesh_agent_dns_answers_total", Help: "Number of DNS responses, by response code.",
		}, []string{"code"}),
	}
	for _, text := range cfg.Recursors {
		recursor, _ := parseRecursor(text)
		s.configured = append(s.configured, recursor)
	}
	for _, text := range cfg.ForwardClients {
		clients, _ := netip.ParsePrefix(text)
		s.clients = append(s.clients, clients)
	}
	if cfg.Consul != nil {
		for _, domain := range s.cfg.Consul.Domains {
			s.consulDomains = append(s.consulDomains, wire.CanonicalName(domain))
		}
	}
	return s
}

// Metrics returns the server's metrics.
func (s *Server) Metrics() prometheus.Collector { return s.answers }

// Sockets holds the listening sockets for one address.
type Sockets struct {
	UDP *net.UDPConn
	TCP net.Listener
}

// Listen opens an address in the network of the calling thread.
func Listen(ctx context.Context, address string, handover Handover) (Sockets, error) {
	var lc net.ListenConfig
	tcp, err := lc.Listen(ctx, "tcp", address)
	if err != nil {
		return Sockets{}, err
	}
	at, _ := tcp.Addr().(*net.TCPAddr)
	udp, err := handover.listen(at.AddrPort())
	if err != nil {
		return Sockets{}, errors.Join(err, tcp.Close())
	}
	_ = udp.SetReadBuffer(receiveBuffer) // on failure, the default size is acceptable
	return Sockets{UDP: udp, TCP: tcp}, nil
}

// A Place is the network of a listener. Its functions must not block, except for Dial.
type Place struct {
	// Container is set unless it is the host's own network.
	Container bool
	// Callers returns the services in the network, and Restricted those that are subject to egress rules.
	Callers, Restricted func() []catalog.Name
	// Uncaptured returns why a virtual address is unreachable from the network, or "". Such an address is
	// never returned to clients, because a connection to it would leave the host unencrypted.
	Uncaptured func(netip.Addr) string
	// Dial connects to recursors from the network, so that its routes and firewall apply. If it is nil, nothing is forwarded.
	Dial Dial
	// Tested, if not nil, turns on the self-test of forwarding, and receives its results. It requires Dial.
	Tested func(TestResult)
}

// Serve answers queries until ctx is done, and then closes the sockets.
func (s *Server) Serve(ctx context.Context, at Sockets, place Place) {
	d := &boundServer{Server: s, place: place, address: addressOf(at.UDP.LocalAddr())}

	// Datagrams that were already read outlive ctx, because the next process won't see them.
	resolving, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()

	d.tasks.Go(func() { d.serveDatagrams(ctx, resolving, at.UDP) })
	d.tasks.Go(func() { d.accept(ctx, at.TCP) })
	if place.Tested != nil {
		d.tasks.Go(func() { repeatTest(ctx, d.testForwarding, place.Tested) })
	}
	<-ctx.Done()

	grace := time.AfterFunc(stopGrace, cancel)
	defer grace.Stop()

	_, _ = at.UDP.SetReadDeadline(time.Now()), at.TCP.Close()
	_ = at.UDP.SetWriteDeadline(time.Now().Add(timeout))
	d.tasks.Wait() // finish answering the queries already read
	_ = at.UDP.Close()
}

func addressOf(a net.Addr) netip.Addr {
	at, _ := netip.ParseAddrPort(a.String())
	return at.Addr().Unmap()
}

// boundServer is a Server that listens on one address.
type boundServer struct {
	*Server
	place     Place
	address   netip.Addr
	tasks     sync.WaitGroup
	flights   singleflight.Group
	preferred atomic.Pointer[preference]
	outcomes  forwardOutcomes
}

// isLocal reports whether a client is in the listener's own network. The kernel drops packets from elsewhere that claim such a source.
func (d *boundServer) isLocal(from netip.Addr) bool { return from.IsLoopback() || from == d.address }

func (d *boundServer) clientAt(from netip.Addr, stream bool) client {
	return client{stream: stream, local: d.isLocal(from), forwarded: d.forwards(from)}
}

// answer resolves the result of parse without blocking. If the answer is incomplete, complete returns a better one.
func (d *boundServer) answer(query *wire.Msg, rejected int, from client) answer {
	if rejected != 0 {
		return answer{code: rejected}
	}
	a := d.resolve(question{Question: query.Question[0], view: d.host.View.Snapshot(), callers: d.place.Callers(), uncaptured: d.place.Uncaptured})
	a.foreign = a.foreign && from.forwarded && query.RecursionDesired

	// A loop check must not queue behind the queries that wait for its result.
	if a.foreign && !d.place.Container && d.loops.arrived(strings.ToLower(query.Question[0].Name)) {
		return refused(wire.ExtendedErrorCodeOther, "this query came from this agent")
	}

	return a
}

// complete waits for the servers or the recursors, if an answer needs them. It follows one CNAME record, because stub resolvers don't.
func (d *boundServer) complete(ctx context.Context, query *wire.Msg, a answer, from client) answer {
	if a = d.await(ctx, query, a, from); a.alias == "" {
		return a
	}
	next := query.Copy()
	next.Question[0].Name = a.alias
	if target := d.await(ctx, next, d.answer(next, 0, from), from); target.code == wire.RcodeSuccess && target.alias == "" {
		a.records = append(a.records, target.records...)
	}
	return a
}

// await forwards a foreign query, or waits for the answer to a pending one. It doesn't wait if no server is connected,
// unless the agent has just started.
func (d *boundServer) await(ctx context.Context, query *wire.Msg, a answer, from client) answer {
	if a.foreign {
		return d.forward(ctx, query)
	} else if !a.pending {
		return a
	}
	limit := timeout
	if a.ready != nil {
		limit = remoteTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for {
		var loaded <-chan struct{}
		if d.host.Consul != nil {
			loaded = d.host.Consul.Changed()
		}
		changed := d.host.View.Changed()
		connection, lost := d.host.View.Connection()
		a = d.answer(query, 0, from)
		if !a.pending || ctx.Err() != nil {
			return a
		}

		var startupOver <-chan time.Time
		if connection == nil {
			remaining := timeout - time.Since(d.host.Started)
			if remaining <= 0 {
				return a
			}
			startupOver = time.After(remaining)
		}

		select {
		case <-startupOver:
		case <-changed:
		case <-loaded:
		case <-a.ready:
		case <-lost:
		case <-ctx.Done():
		}
	}
}

func (d *boundServer) respond(query *wire.Msg, a answer, to client) []byte {
	packet, err := pack(query, a, to)
	if err != nil {
		if a.relayed {
			a = answer{code: wire.RcodeServerFailure}
		} else {
			a = answer{code: wire.RcodeFormatError}
			query = &wire.Msg{MsgHdr: query.MsgHdr} // a header alone can't fail
		}
		packet, _ = pack(query, a, to)
	}
	code := wire.RcodeToString[a.code]
	if a.code == wire.RcodeBadVers {
		code = "BADVERS" // it shares its numeric value with BADSIG
	}
	d.answers.WithLabelValues(code).Inc()
	return packet
}

// serveDatagrams reads queries until ctx is done, and works on them until resolving is done.
func (d *boundServer) serveDatagrams(ctx, resolving context.Context, conn *net.UDPConn) {
	// With separate limits, slow recursors don't affect mesh names.
	buffer, waiting, forwarding := make([]byte, maxDatagram+1), make(chan struct{}, maxWaiting), make(chan struct{}, maxForwarding)
	for ctx.Err() == nil {
		n, source, err := conn.ReadFromUDPAddrPort(buffer)
		if err != nil {
			retry.Sleep(ctx, errorPause)
			continue
		}
		query, rejected := parse(buffer[:n])
		if query == nil {
			continue
		}
		from := d.clientAt(source.Addr().Unmap(), false)
		send := func(a answer) {
			if !interrupted(ctx, a) {
				_, _ = conn.WriteToUDPAddrPort(d.respond(query, a, from), source) // on failure, the client retries
			}
		}
		switch a := d.answer(query, rejected, from); {
		case a.foreign:
			d.startOrQueue(resolving, forwarding, func() { send(d.forward(resolving, query)) }, func() { send(busy()) })
		case a.pending || a.alias != "":
			d.startOrQueue(resolving, waiting, func() { send(d.complete(resolving, query, a, from)) }, func() { send(a) })
		default:
			send(a)
		}
	}
}

// interrupted reports whether a query failed while its listener was stopping. It gets no response, so that the client retries
// and reaches the next process.
func interrupted(ctx context.Context, a answer) bool {
	return a.code == wire.RcodeServerFailure && ctx.Err() != nil
}

// startOrQueue calls run in a new goroutine once one of the slots is free. It calls reject instead if the queue is full or the
// wait is too long. It doesn't block.
func (d *boundServer) startOrQueue(ctx context.Context, slots chan struct{}, run, reject func()) {
	if d.start(slots, run) {
		return
	}

	queued := d.start(d.queued, func() {
		select {
		case slots <- struct{}{}:
			defer func() { <-slots }()
			run()
		case <-time.After(queueTimeout):
			reject()
		case <-ctx.Done():
		}
	})
	if !queued {
		reject()
	}
}

// start runs f in a new goroutine. It returns false, without running f, if all slots in turns are taken.
func (d *boundServer) start(turns chan struct{}, f func()) bool {
	select {
	case turns <- struct{}{}:
		d.tasks.Go(func() {
			defer func() { <-turns }()
			f()
		})
		return true
	default:
		return false
	}
}

func (d *boundServer) accept(ctx context.Context, listener net.Listener) {
	streams := make(chan struct{}, maxStreams)
	for ctx.Err() == nil {
		if conn, err := listener.Accept(); err != nil {
			retry.Sleep(ctx, errorPause)
		} else if !d.start(streams, func() { d.serveStream(ctx, conn) }) {
			_ = conn.Close()
		}
	}
}

// serveStream answers a connection's queries in order.
func (d *boundServer) serveStream(ctx context.Context, conn net.Conn) {
	defer conn.Close() //nolint:errcheck // nothing to do about it
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	buffer, from := make([]byte, maxDatagram+1), d.clientAt(addressOf(conn.RemoteAddr()), true)
	for conn.SetDeadline(time.Now().Add(streamIdle)) == nil {
		query, rejected := parse(readMessage(conn, buffer))
		if query == nil {
			return
		}
		a := d.complete(ctx, query, d.answer(query, rejected, from), from)
		if interrupted(ctx, a) {
			return
		}
		packet := d.respond(query, a, from)
		_ = conn.SetWriteDeadline(time.Now().Add(streamIdle))
		if _, err := conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(packet))), packet...)); err != nil { //nolint:gosec // pack limits the length
			return
		}
	}
}

// readMessage returns as much of the next message as fits in buffer, or nil at the end of the stream.
func readMessage(r io.Reader, buffer []byte) []byte {
	if _, err := io.ReadFull(r, buffer[:2]); err != nil {
		return nil
	}
	size := int(binary.BigEndian.Uint16(buffer))
	n, err := io.ReadFull(r, buffer[:min(size, len(buffer))])
	if err == nil {
		_, err = io.CopyN(io.Discard, r, int64(size-n))
	}
	if err != nil {
		return nil
	}
	return buffer[:n]
}
