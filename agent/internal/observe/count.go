package observe

import (
	"context"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/agent/source"
)

// flow is the source and destination of a connection.
type flow struct{ from, to netip.AddrPort }

func (f flow) reversed() flow { return flow{f.to, f.from} }

// trackedFlow is a connection as conntrack knows it.
type trackedFlow struct {
	original, reply flow
	// midstream is set if tracking started after the handshake, as it does when capture is turned on.
	midstream bool
}

// knowsClient reports whether original is the client's direction. Otherwise, it belongs to the end that happened to send first.
func (t trackedFlow) knowsClient() bool { return !t.midstream || t.original != t.reply.reversed() }

// socket is a listening or connected socket.
type socket struct {
	local, remote netip.AddrPort
	user          uint32
	cgroup        uint32 // a capture.CgroupHash, or 0
	// swapped is set for an application's end of a mesh call, which has the addresses of a direct connection.
	swapped bool
}

// scanListeners reads the host's addresses and its listening TCP sockets.
func (o *Observer) scanListeners() {
	sockets, err := listeningTCP()
	if err != nil {
		o.noteLoss()
	}

	if o.probe != nil {
		o.host.cgroups = o.probe.cgroups
		o.host.addresses = hostAddresses()
		o.recorder.history.addresses = o.host.addresses
	}

	o.host.setListeners(sockets)
}

// pollLog counts the logged connections, and reports whether more are waiting.
func (o *Observer) pollLog(context.Context) bool {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.countLogged()

	undecided := len(o.recorder.undecided) + len(o.recorder.firstHops.pending)

	return o.probe != nil && (o.probe.queue.waiting() || undecided > 0)
}

// countLogged adds the connections that the kernel has logged to the history.
func (o *Observer) countLogged() {
	if o.probe == nil {
		return
	}

	now := time.Now()
	o.probe.readLog() // the reading goroutine may be behind

	attempts, lost := o.probe.queue.take(now)
	if len(attempts) > 0 {
		o.probe.cgroups.update()
	}

	if slices.ContainsFunc(attempts, o.host.isUnexpected) {
		o.host = newHost(o.cfg.Inputs(), o.cfg.Discover)
		o.scanListeners()
	}

	for _, attempt := range attempts {
		o.recorder.add(o.host, attempt)
	}

	o.recorder.decide(now.Add(-settleDelay))

	if lost {
		o.recorder.firstHops.noteGap(time.Now())
	}

	hopsChanged := o.recorder.firstHops.decide(o.probe.queue, now)
	if o.recorder.newCaller || hopsChanged {
		o.newCaller.Announce()
	}
	if lost || o.recorder.lost {
		o.noteLoss()
	}

	o.recorder.newCaller, o.recorder.lost = false, false
}

// countOpen updates the numbers of open connections.
func (o *Observer) countOpen(now time.Time) {
	o.scanned = now

	sockets, err := connectedTCP()
	if err != nil {
		o.noteLoss()
		return
	}

	o.probe.cgroups.update()

	scan := openScan{host: o.host, conntrack: o.probe.conntrack, open: map[call]int{}}
	for _, socket := range sockets {
		scan.addHostSocket(socket)
	}

	for _, container := range o.host.containers {
		if !o.cfg.Discover && len(container.Published) == 0 {
			continue
		}

		// Unlike entering the container's network, this needs no CAP_SYS_ADMIN. It fails if the container has just stopped.
		connections, _ := procnet.ConnectionsOf(strings.TrimSuffix(container.Network.Path, "/ns/net"))
		scan.addContainer(container, connections)
	}

	if !o.recorder.history.setOpen(scan.open, o.since, now) {
		o.noteLoss()
	}
}

// openScan counts open connections by call.
type openScan struct {
	host *host
	// conntrack returns a tracked connection, given either direction.
	conntrack func(flow) (trackedFlow, bool)
	open      map[call]int
}

func (s *openScan) add(a attempt) {
	if call, ok := s.host.classify(a); ok {
		s.open[call]++
	}
}

func (s *openScan) addHostSocket(socket socket) {
	if socket.swapped {
		return
	}

	if s.host.listensOn(socket.local) {
		// A local caller has a socket of its own. A loopback address has a remote peer only if the proxy preserves its address.
		if !s.host.isLocal(socket.remote.Addr()) && !socket.local.Addr().IsLoopback() && !s.host.isContainer(socket.remote.Addr()) {
			s.add(attempt{hook: hookInput, flow: flow{socket.remote, socket.local}})
		}

		return
	}

	if s.host.isMeshProcess(socket.user, socket.cgroup) {
		return
	}

	outbound := attempt{hook: hookOutput, flow: flow{socket.local, socket.remote}, user: socket.user, cgroup: socket.cgroup}
	if s.host.discover && len(s.host.Capture) > 0 {
		tracked, ok := s.conntrack(outbound.flow)

		switch {
		case !ok || !tracked.knowsClient():
		case tracked.original != outbound.flow:
			return // it was accepted by a listener that has closed since
		default:
			outbound.redirected = tracked.reply.from
		}
	}

	s.add(outbound)
}

// addContainer counts the connections in a container's own network.
func (s *openScan) addContainer(container source.Group, connections []procnet.Connection) {
	for _, connection := range connections {
		if connection.Local.Addr().IsLoopback() {
			continue
		}

		// The host tracks what crosses its bridge, and knows which end connected. A captured call never leaves the container.
		own := flow{connection.Local, connection.Remote}
		tracked, ok := s.conntrack(own)

		original := tracked.original
		if !tracked.knowsClient() && !s.host.publishes(container.Container, own.from.Port()) {
			original = own
		}

		caller := original.from.Addr()

		switch {
		case !ok:
		case original == own:
			address, _ := netip.ParseAddr(container.Address) // the connection may use another of its networks
			s.add(attempt{hook: hookForward, flow: flow{netip.AddrPortFrom(address, own.from.Port()), own.to}})
		case !s.host.isLocal(caller) && !s.host.isContainer(caller):
			s.add(attempt{hook: hookInput, flow: original})
		}
	}
}
