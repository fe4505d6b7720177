package check

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/changes"
)

// KindListen is the kind of the implicit check that reports whether an application is listening on an
// instance's ports. It never appears in a definition.
const KindListen catalog.CheckKind = "listen"

const (
	// scanInterval is how often the listening sockets are read: often enough that all callers learn within
	// a second that an application has exited. Scans are skipped while the kernel reports no closed socket.
	scanInterval = 200 * time.Millisecond
	// connectInterval is how often the group connects to applications that the kernel
	// has never listed. connectTimeout limits one round of these attempts.
	connectInterval = time.Second
	connectTimeout  = 250 * time.Millisecond
	// maxConnects limits the instances of each kind in one round; see nextUnseen.
	maxConnects = 32
	// startWindow is how long after its registration an application is expected to start.
	startWindow = 2 * time.Minute
	// maxProbed is roughly the number of instances above which listing all sockets is cheaper than probing each one.
	maxProbed = 128
	// maxListAge is the longest that probes replace a full list, which alone shows the addresses that sockets are bound to.
	maxListAge = time.Minute
)

// table identifies one of the kernel's socket tables.
type table struct {
	network netns.Namespace
	udp     bool
}

// ports tracks the ports of one instance. It is guarded by Group.mu.
type ports struct {
	instance  string
	addresses []netip.AddrPort
	table
	// found is the address found in the last scan, if any.
	found netip.AddrPort
	// loopback holds the ports that listened only on loopback when the application was last found, and scanned is when that was.
	loopback []uint16
	scanned  time.Time
	// dialed is when the group last tried to connect.
	dialed time.Time
	// state is passing while the application is listening or accepts connections, and critical otherwise.
	state State
}

// seen reports whether the application has ever been listening or accepted a connection.
func (p *ports) seen() bool { return p.state.Phase != causes.NeverListened }

// listed reports whether the kernel lists, or has listed, the application. Only then can its exit be detected.
func (p *ports) listed() bool { return p.state.Phase != causes.Unlisted }

func (p *ports) set(phase causes.ListenPhase) {
	now := time.Now()
	p.state.Since, p.state.Ran = now, now
	p.describe(phase)
}

// describe sets the phase, and the health and output that follow from it.
func (p *ports) describe(phase causes.ListenPhase) {
	addresses := p.state.Addresses
	health, output := catalog.HealthPassing, ""

	switch {
	case phase == causes.Listening:
		output = "listening on " + addresses
	case phase == causes.Unlisted && p.udp:
		output = "UDP address " + addresses + " is not on this host, so only a health check can verify that it is listening"
	case phase == causes.Unlisted:
		output = "accepting connections on " + addresses
	case phase == causes.StoppedListening:
		health, output = catalog.HealthCritical, "no longer listening on "+addresses
	default:
		health, output = catalog.HealthCritical, "not listening on "+addresses+" yet"
	}

	p.state.Phase, p.state.Health = phase, health
	p.state.Reason, p.state.Output = output, output
}

// Watch replaces the ports of the given instances, after Set. An instance whose ports are unchanged keeps its state. Watch
// checks new ports before it returns, taking at most a quarter of a second, so that a running application
// is never reported as critical. udp lists the instances whose ports are UDP.
func (g *Group) Watch(ctx context.Context, instances map[string][]netip.AddrPort, udp ...string) {
	added := g.setPorts(instances, udp)
	if len(added) == 0 {
		return
	}

	// Leave the other ports to watchPorts, or one address that drops packets would delay every change on the host.
	_ = g.scan(added, true, nil) // watchPorts logs the error
	g.connectUnseen(ctx, added)

	g.mu.Lock()
	defer g.mu.Unlock()

	for _, p := range added {
		g.announcePorts(p.instance)
	}

	g.portsChange.Announce()
}

// setPorts replaces the watched ports of some instances, and returns the new ones.
func (g *Group) setPorts(instances map[string][]netip.AddrPort, udp []string) (added []*ports) {
	g.mu.Lock()
	defer g.mu.Unlock()

	for instance, addresses := range instances {
		switch old, isUDP := g.ports[instance], slices.Contains(udp, instance); {
		case old != nil && slices.Equal(old.addresses, addresses) && old.udp == isUDP:
		case len(addresses) > 0:
			g.ports[instance] = g.newPorts(instance, addresses, isUDP)
			added = append(added, g.ports[instance])
		case old != nil:
			delete(g.ports, instance)
			g.announcePorts(instance)
		}
	}

	return added
}

func (g *Group) watchedPorts() []*ports {
	g.mu.Lock()
	defer g.mu.Unlock()

	return slices.AppendSeq(make([]*ports, 0, len(g.ports)), maps.Values(g.ports))
}

// nextUnseen returns the ports for the next round of connections: those that have waited longest for one. Applications that are probably
// starting take turns among themselves, so that hundreds of stopped ones don't delay them.
func (g *Group) nextUnseen() []*ports {
	g.mu.Lock()
	defer g.mu.Unlock()

	var starting, stopped []*ports

	for _, p := range g.ports {
		switch {
		case p.seen() || p.network.Name() != "":
		case time.Since(p.state.Since) < startWindow || g.hasUsableCheck(p.instance):
			starting = append(starting, p)
		default:
			stopped = append(stopped, p)
		}
	}

	return slices.Concat(longestWaiting(starting), longestWaiting(stopped))
}

func longestWaiting(unseen []*ports) []*ports {
	slices.SortFunc(unseen, func(a, b *ports) int { return a.dialed.Compare(b.dialed) })

	return unseen[:min(len(unseen), maxConnects)]
}

// hasUsableCheck reports whether one of an instance's checks is passing or warning. g.mu is held.
func (g *Group) hasUsableCheck(instance string) bool {
	return slices.ContainsFunc(g.instances[instance].Checks, func(c catalog.Check) bool {
		return g.entries[entryKey{instance: instance, check: c.Name}].tracker.state.Health.Usable()
	})
}

func (g *Group) newPorts(instance string, addresses []netip.AddrPort, udp bool) *ports {
	texts := make([]string, 0, len(addresses))
	for _, a := range addresses {
		texts = append(texts, a.String())
	}
	text := strings.Join(texts, ", ")
	p := &ports{
		instance: instance, addresses: slices.Clone(addresses), table: table{network: g.instances[instance].Network, udp: udp},
		state: State{Name: causes.ListenCheck, Kind: KindListen, Since: time.Now(), Addresses: text},
	}
	p.describe(causes.NeverListened)

	for _, saved := range g.earlier[instance] {
		if saved.Phase == "" {
			saved.Phase, saved.Addresses = savedListenPhase(saved.Output, text), text
		}
		if saved.Kind == KindListen && saved.Addresses == text && saved.Phase != causes.NeverListened {
			p.state = saved
			p.describe(saved.Phase)
		}
	}

	return p
}

// savedListenPhase returns the phase of a check whose saved state has only its output, as releases up to 0.3.0 wrote it.
// It returns NeverListened if the output is about other addresses. Never reword these phrases.
func savedListenPhase(output, addresses string) causes.ListenPhase {
	switch output {
	case "listens at " + addresses, "listening on " + addresses:
		return causes.Listening
	case "takes connections at " + addresses, "accepting connections on " + addresses,
		"UDP at " + addresses + " is not on this host, so only a check can tell whether it listens",
		"UDP address " + addresses + " is not on this host, so only a health check can verify that it is listening":
		return causes.Unlisted
	case "nobody listens at " + addresses + " any more", "no longer listening on " + addresses:
		return causes.StoppedListening
	default:
		return causes.NeverListened
	}
}

// watchPorts tracks which applications are listening until ctx is done.
func (g *Group) watchPorts(ctx context.Context) {
	failed := false
	connected := time.Now()
	var probe procnet.Probe
	defer probe.Close()
	nextClosed := g.closed
	if nextClosed == nil && g.sockets == nil {
		kernel := procnet.ClosedSockets()
		defer kernel.Close()
		nextClosed = kernel.Next
	}
	var quiet quietHost
	for ctx.Err() == nil {
		changed := g.portsChange.Next()
		g.mu.Lock()
		idle := len(g.ports) == 0
		g.mu.Unlock()
		if idle {
			select {
			case <-ctx.Done():
			case <-changed:
			}
			continue
		}
		watched := g.watchedPorts()
		if quiet.holds(changed) {
			watched = slices.DeleteFunc(watched, (*ports).hasCloseEvents)
		} else if listening, _ := g.allListening(); listening && nextClosed != nil && slices.ContainsFunc(watched, (*ports).hasCloseEvents) {
			// This precedes the scan, so that no exit is missed.
			quiet = quietHost{closed: nextClosed(), changed: changed, until: time.Now().Add(changes.UntilBeat(changes.IdleInterval))}
		} else {
			quiet = quietHost{}
		}
		connect := time.Since(connected) > connectInterval-scanInterval/2 // ticks are not exact
		if connect {
			connected = time.Now()
		}
		err := g.scan(watched, connect, &probe)
		if connect {
			g.connectUnseen(ctx, g.nextUnseen())
		}
		if err != nil && !failed {
			g.log.ErrorContext(ctx, "cannot list listening sockets; only health checks will detect stopped applications", slog.Any("error", err))
		}
		failed = err != nil
		listening, others := g.allListening()
		if failed || !listening {
			quiet = quietHost{}
		}
		if quiet.closed != nil && !others {
			select {
			case <-ctx.Done():
			case <-changed:
			case <-quiet.closed:
			case <-changes.Beat(changes.IdleInterval):
				quiet = quietHost{}
				continue
			}
		}
		select {
		case <-ctx.Done():
		case <-changes.Beat(scanInterval):
		}
	}
}

// quietHost is the time during which the last scan of the ports with close events stays valid. The zero value is never valid.
type quietHost struct {
	closed, changed <-chan struct{}
	// until is needed because shutdown(2) stops a listener without closing it.
	until time.Time
}

// holds reports whether the scan is still valid. changed is the current channel of Group.portsChange.
func (q quietHost) holds(changed <-chan struct{}) bool {
	select {
	case <-q.closed:
		return false
	default:
		return q.changed == changed && time.Now().Before(q.until)
	}
}

// hasCloseEvents reports whether the ports use TCP in the agent's network, where the kernel signals closed sockets.
func (p *ports) hasCloseEvents() bool { return !p.udp && p.network.Name() == "" }

// allListening reports whether every application with close events is up, so that only such an event can change its state. The kernel
// has no event for a socket that starts listening. others is set if there are applications without close events.
func (g *Group) allListening() (listening, others bool) {
	g.mu.Lock()
	defer g.mu.Unlock()

	listening = true

	for _, p := range g.ports {
		if p.hasCloseEvents() {
			listening = listening && p.state.Health == catalog.HealthPassing
		} else {
			others = true
		}
	}

	return listening, others
}

// scan updates the state of ports from the kernel's lists of listening sockets. If thorough is set, it also rechecks
// containers that are already listening. Those are otherwise skipped: their platform reports their exit, and a
// host may have hundreds. With a probe, scan may avoid listing the host's sockets.
func (g *Group) scan(all []*ports, thorough bool, probe *procnet.Probe) (failed error) {
	tables := map[table][]*ports{}
	g.mu.Lock()
	for _, p := range all {
		if thorough || p.network.Name() == "" || p.state.Health != catalog.HealthPassing {
			tables[p.table] = append(tables[p.table], p)
		}
	}
	g.mu.Unlock()
	for t, watched := range tables {
		list := func() ([]procnet.Socket, error) { return procnet.ScanPort(onlyPort(watched)) }
		switch {
		case t.udp:
			list = procnet.ScanUDP
		case g.sockets != nil:
			list = g.sockets
		case probe != nil && t.network.Name() == "" && g.stillListen(watched, probe):
			continue
		}
		// The kernel builds the list incrementally and may skip a socket if another is closed concurrently. So
		// an application is considered gone only if a second list agrees.
		for _, confirmed := range []bool{false, true} {
			sockets, err := netns.In(t.network, list)
			if err != nil && !errors.Is(err, netns.ErrGone) {
				failed = cmp.Or(failed, err)
				break
			}
			if !g.compare(watched, sockets, confirmed) {
				break
			}
		}
	}
	return failed
}

// onlyPort returns the port number that all addresses have, or 0 if there are several. That makes a new instance's scan independent of
// the host's other sockets.
func onlyPort(watched []*ports) uint16 {
	port := watched[0].addresses[0].Port()

	for _, p := range watched {
		if slices.ContainsFunc(p.addresses, func(a netip.AddrPort) bool { return a.Port() != port }) {
			return 0
		}
	}

	return port
}

// stillListen reports whether all applications were in the last list, and the probe finds them at the same addresses.
func (g *Group) stillListen(watched []*ports, probe *procnet.Probe) bool {
	if len(watched) > maxProbed {
		return false
	}
	found := make([]netip.AddrPort, len(watched))
	g.mu.Lock()
	for i, p := range watched {
		// The list is repeated at growing intervals, because an application that has just started may still be opening sockets.
		if time.Since(p.scanned) < min(p.scanned.Sub(p.state.Since), maxListAge) {
			found[i] = p.found
		}
	}
	g.mu.Unlock()
	return !slices.Contains(found, netip.AddrPort{}) && probe.AllListen(found)
}

// compare updates the state of a network's ports from its listening sockets. It reports whether an
// application that was listening is now missing, but marks it as exited only if confirmed is set.
func (g *Group) compare(watched []*ports, sockets []procnet.Socket, confirmed bool) (missing bool) {
	listening := procnet.NewIndex(sockets)
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, p := range watched {
		instance := p.instance
		if g.ports[instance] != p {
			continue // replaced during the scan
		}
		p.found = netip.AddrPort{}
		if i := slices.IndexFunc(p.addresses, listening.Covers); i >= 0 {
			p.found = p.addresses[i]
		}
		listens := p.found.IsValid()
		if listens && p.findLoopback(listening) {
			g.announcePorts(p.instance)
		}
		passing := p.state.Health == catalog.HealthPassing
		switch {
		case listens && (!passing || !p.listed()):
			if p.seen() && !passing {
				g.log.Info("application is listening again", slog.String("instance", instance))
			}
			p.set(causes.Listening)
			if !passing {
				g.announcePorts(p.instance)
			}
		case listens || !passing || !p.listed():
		case confirmed:
			g.log.Warn("application stopped listening", slog.String("instance", instance), slog.Any("addresses", p.addresses))
			p.set(causes.StoppedListening)
			g.announcePorts(p.instance)
		default:
			missing = true
		}
	}
	return missing
}

// findLoopback updates p.loopback, and reports whether it has changed.
func (p *ports) findLoopback(listening procnet.Index) (changed bool) {
	before := p.loopback
	p.loopback, p.scanned = nil, time.Now()
	for _, a := range p.addresses {
		if listening.OnlyLoopback(a.Port()) {
			p.loopback = append(p.loopback, a.Port())
		}
	}
	return !slices.Equal(before, p.loopback)
}

// Loopback returns the watched ports of an instance that listen only on loopback. The result must not be modified.
func (g *Group) Loopback(instance string) []uint16 {
	g.mu.Lock()
	defer g.mu.Unlock()
	if p := g.ports[instance]; p != nil {
		return p.loopback
	}
	return nil
}

// connectUnseen connects to applications that were never seen listening, because the kernel doesn't list translated ports. An
// application that accepts is healthy, and only its checks can detect its exit.
func (g *Group) connectUnseen(ctx context.Context, watched []*ports) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	var tries sync.WaitGroup
	defer tries.Wait()
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, p := range watched {
		if p.seen() || p.network.Name() != "" {
			continue
		}
		p.dialed = time.Now()

		if p.udp { // UDP can't be dialed, and a remote port, which is never listed, must not stay critical forever
			if !slices.ContainsFunc(p.addresses, onThisHost) {
				p.set(causes.Unlisted)
				g.announcePorts(p.instance)
			}
			continue
		}
		for _, address := range p.addresses {
			tries.Go(func() {
				conn, err := g.dialer.connect(ctx, address.String())
				if err != nil {
					return
				}
				_ = conn.Close()
				g.mu.Lock()
				defer g.mu.Unlock()
				if !p.seen() {
					p.set(causes.Unlisted)
					g.announcePorts(p.instance)
				}
			})
		}
	}
}

// onThisHost reports whether at is a local address. It returns true if that can't be determined.
func onThisHost(at netip.AddrPort) bool {
	address := at.Addr().Unmap().WithZone("")
	if address.IsLoopback() || address.IsUnspecified() {
		return true
	}
	own, err := net.InterfaceAddrs()
	return err != nil || slices.ContainsFunc(own, func(a net.Addr) bool {
		prefix, err := netip.ParsePrefix(a.String())
		return err == nil && prefix.Addr() == address
	})
}
