//go:build linux

package link

import (
	"net"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOnlyARetransmissionShowsALostSYN(t *testing.T) {
	t.Parallel()

	listener := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	t.Cleanup(func() { _ = listener.Close() })

	// With this backlog, the kernel drops SYNs while one connection is queued.
	raw := check.Must(listener.SyscallConn())
	check.NoError(t, raw.Control(func(fd uintptr) { check.NoError(t, unix.Listen(int(fd), 0)) }))

	address, _ := listener.Addr().(*net.TCPAddr)
	prompt := sock.New(check.Must(net.DialTCP("tcp", nil, address)))
	t.Cleanup(func() { _ = prompt.Close() })

	if mayHaveLostSYN(prompt, patientConnectTimeout) {
		t.Error("a dial that only waited for CPU time counts as an outage")
	}

	// On a busy machine, the queue can have room before the first SYN. That connection then fills it again.
	check.Eventually(t, "a connection needs a second SYN", func() bool {
		accepted := make(chan net.Conn)
		time.AfterFunc(100*time.Millisecond, func() { accepted <- check.Must(listener.Accept()) })

		delayed := sock.New(check.Must(net.DialTCP("tcp", nil, address)))
		t.Cleanup(func() { _ = delayed.Close() })
		_ = (<-accepted).Close()

		return mayHaveLostSYN(delayed, time.Second)
	})
}
