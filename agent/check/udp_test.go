package check_test

import (
	"net"
	"testing"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/catalog"
)

func TestUDP(t *testing.T) {
	t.Parallel()
	silent, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close() //nolint:errcheck // the test is over
	// A connected socket holds its port, but the kernel rejects datagrams from other senders.
	closed, err := net.Dial("udp", silent.LocalAddr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer closed.Close() //nolint:errcheck // the test is over
	for target, want := range map[net.Addr]catalog.Health{silent.LocalAddr(): catalog.HealthPassing, closed.LocalAddr(): catalog.HealthCritical} {
		g := run(t, check.Config{}, catalog.Check{Name: "udp", UDP: target.String(), Interval: second()})
		until(t, g, func(s check.State) bool { return ran(s) && s.Health == want })
	}
}
