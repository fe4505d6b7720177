package dataplane

import (
	"errors"
	"net"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// unusedConn is a stand-in for the connection of a link that never runs.
type unusedConn struct{ multiplex.Conn }

func (unusedConn) LimitUnsent(int)                   {}
func (unusedConn) SetDeadline(time.Time) error       { return nil }
func (unusedConn) Undelivered() bool                 { return false }
func (unusedConn) PathStats() (sock.PathStats, bool) { return sock.PathStats{}, false }

// The kernel has nothing to send, but the link's writer hasn't had its turn yet.
func TestStopKeepsALinkThatIsFlushing(t *testing.T) {
	t.Parallel()

	listener := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	defer func() { _ = listener.Close() }()

	socket := sock.New(check.Must(net.DialTCP("tcp", nil, net.TCPAddrFromAddrPort(addrPort(listener.Addr())))))
	channels := multiplex.NewLink(unusedConn{}, &sock.MemoryBudget{}, nil)
	channels.Drain()

	watcher := exitWatcher{conns: &connTable{}}
	watcher.conns.multiplexedLinks.Add(&multiplexedLink{inboundLink: &inboundLink{socket: socket}, channels: channels})
	watcher.closeMultiplexedLinks()

	if errors.Is(socket.Close(), net.ErrClosed) {
		t.Error("the stopping proxy closed the link before its last frame was written")
	}
}
