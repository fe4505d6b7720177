package dataplane

import (
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/datagram"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/sock"
)

// Each flow to an application may cost a socket. A link has at most maxLinkFlows. While the process
// has more than maxAppFlows, no link grows past minLinkFlows. A new flow takes the place of the
// oldest one of its link.
const (
	maxLinkFlows = 1024
	minLinkFlows = 16
	maxAppFlows  = 8192
)

// downlink is the service's end of a link.
type downlink struct {
	datagramLink
	app *appdial.App
	to  netip.AddrPort
	via *udpDelivery // nil in the proxy's own network

	mu    sync.Mutex
	flows *datagram.Flows[uint32, appFlow]
}

// appFlow is one sender, as the application sees it.
type appFlow struct {
	send func(payload []byte) error
	end  func()
}

// serveLink serves a link that the policy has admitted.
func (u *udpShared) serveLink(ctx context.Context, c *connection, conn sock.Duplex, app *appdial.App) {
	c.protocol = string(catalog.ProtocolUDP)
	l := &downlink{app: app, datagramLink: datagramLink{udp: u, conn: c, peer: conn, queue: datagram.NewQueue(&u.budget)}}
	addresses, via, err := l.locate(ctx)
	if err != nil {
		u.log.LogAttrs(ctx, slog.LevelDebug, "cannot send datagrams to the application", slog.String("address", app.Local), slog.Any("error", err))
		u.telemetry.refuse(ctx, c, ReasonConnect)
		c.reject(link.UDP, ReasonConnect)
		return
	}
	l.to, l.via, l.take = addresses[0], via, l.deliver
	l.flows = datagram.NewFlows[uint32](func(f appFlow) {
		f.end()
		u.flows.Add(-1)
	})
	defer l.trim(0, time.Time{})
	defer sweeping(func(now time.Time) {
		l.trim(maxLinkFlows, now.Add(-flowIdle))
		if l.moved(ctx) {
			c.drain()
		}
	})()
	_, _ = conn.Write([]byte{link.ReceiptAccepted}) // the link finds out if the connection is broken
	l.forwardTraffic(ctx)
}

// locate returns the application's addresses, IPv4 first. With UDP, there is no way to tell which of them work.
func (l *downlink) locate(ctx context.Context) (all []netip.AddrPort, via *udpDelivery, err error) {
	if name := l.app.Seeds[0]; name != "" {
		found, _ := l.udp.deliveries.Load(name)
		if via, _ = found.(*udpDelivery); via == nil {
			return nil, nil, appdial.ErrNoSeeds
		}
	}
	host, port, named := dial.SplitHost(l.app.Local)
	if !named {
		to, err := netip.ParseAddrPort(l.app.Local)
		return []netip.AddrPort{to}, via, err
	}
	ctx, cancel := context.WithTimeout(ctx, dial.HostTimeout)
	defer cancel()
	addresses, err := l.udp.dialer.Addresses(ctx, host)
	number, _ := strconv.ParseUint(port, 10, 16) // the plan is valid
	for _, a := range addresses {
		all = append(all, netip.AddrPortFrom(a.Unmap(), uint16(number)))
	}
	if err == nil && len(all) == 0 {
		err = errNoEndpoint
	}
	slices.SortFunc(all, netip.AddrPort.Compare)
	return all, via, err
}

// moved reports whether the application's address has changed. UDP has no reset to signal that.
func (l *downlink) moved(ctx context.Context) bool {
	in := l.udp.plan.current().inbounds[l.conn.name]
	addresses, via, err := l.locate(ctx)
	return in != nil && in.app != l.app || err == nil && (via != l.via || !slices.Contains(addresses, l.to))
}

func (l *downlink) trim(limit int, before time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.flows.Trim(limit, before)
	l.conn.permit.Shrink(l.flows.Len())
}

func (l *downlink) drop(reason Reason) { l.udp.drop(flow.Inbound, reason, 1) }

func (l *downlink) deliver(id uint32, payload []byte) {
	f, err := l.flow(id)
	if err == nil {
		err = f.send(payload)
	}
	if errors.Is(err, syscall.ECONNREFUSED) { // that is about an earlier datagram
		l.drop(ReasonConnect)
		err = f.send(payload)
	}
	if err != nil {
		l.drop(ReasonConnect)
	}
}

func (l *downlink) flow(id uint32) (f appFlow, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	if f, ok := l.flows.Use(id, now); ok {
		return f, nil
	}
	limit := maxLinkFlows
	if l.udp.flows.Load() >= maxAppFlows {
		limit = max(l.flows.Len(), minLinkFlows)
	}
	if l.via == nil && l.flows.Len() < limit && !l.conn.permit.Cover(l.flows.Len()+1) {
		_ = l.conn.permit.Report(share.Descriptors, "new UDP flows replace the oldest ones")
		limit = l.flows.Len()
	}
	l.flows.Trim(limit-1, time.Time{})
	answer := func(payload []byte) { l.answer(id, payload) }
	if l.via != nil {
		f = l.via.open(l.to, answer)
	} else if f, err = l.open(answer); err != nil {
		return f, err
	}
	l.udp.flows.Add(1)
	l.flows.Add(id, f, now)
	return f, nil
}

// open gives a flow a socket of its own.
func (l *downlink) open(answer func([]byte)) (appFlow, error) {
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(l.to))
	if err != nil {
		return appFlow{}, err
	}
	l.udp.tasks.Go(func() { datagram.Answers(conn, answer, func() { l.drop(ReasonConnect) }) })
	return appFlow{
		send: func(payload []byte) error {
			_, err := conn.Write(payload)
			return err
		},
		end: func() { _ = conn.Close() },
	}, nil
}

func (l *downlink) answer(id uint32, payload []byte) {
	l.mu.Lock()
	l.flows.Use(id, time.Now())
	l.mu.Unlock()
	if err := l.queue.Push(id, payload); errors.Is(err, datagram.ErrFull) {
		l.drop(ReasonQueueFull)
	} else if err != nil {
		l.drop(ReasonReset)
	}
}

// udpDelivery is the proxy's only UDP socket in another network namespace, where it can't create more.
// Each flow sends from its own loopback address, which identifies its replies.
type udpDelivery struct {
	socket  *datagram.Socket
	answers sync.Map // func([]byte) by the flow's address with the application's port
}

func (u *udpShared) serveDelivery(name string, socket *datagram.Socket) {
	d := &udpDelivery{socket: socket}
	u.deliveries.Store(name, d)
	stop := sweeping(func(time.Time) { u.drop(flow.Inbound, ReasonSocketFull, socket.Overflows()) })
	socket.Receive(func(path datagram.Path, payload []byte) {
		found, _ := d.answers.Load(netip.AddrPortFrom(path.To.Addr(), path.From.Port()))
		if answer, ok := found.(func([]byte)); ok {
			answer(payload)
		} else {
			u.drop(flow.Inbound, ReasonIdle, 1)
		}
	})
	stop()
	time.AfterFunc(linkEnd, func() { // draining links still send through it
		u.deliveries.CompareAndDelete(name, d)
		_ = socket.Close()
	})
}

// open picks a random address in 127.128.0.0/10. With a counter, the proxy's successor would reuse the same addresses.
func (d *udpDelivery) open(to netip.AddrPort, answer func([]byte)) appFlow {
	for {
		var ip [4]byte
		binary.BigEndian.PutUint32(ip[:], 0x7f800000|uint32(random()&(1<<22-1)))
		key := netip.AddrPortFrom(netip.AddrFrom4(ip), to.Port())
		if _, taken := d.answers.LoadOrStore(key, answer); !taken {
			return appFlow{
				send: func(payload []byte) error { return d.socket.Send(payload, key.Addr(), to) },
				end:  func() { d.answers.Delete(key) },
			}
		}
	}
}
