package check

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/meshd/meshd/catalog"
)

// udpWait is the longest that a udp check waits for the target's host to reject its datagram.
const udpWait = time.Second

// probeUDP sends an empty datagram. As in Consul, silence is passing, because many UDP applications never respond.
func probeUDP(ctx context.Context, d *dialer, c catalog.Check) result {
	conn, err := d.open(ctx, "udp", c.UDP)
	if err != nil {
		return critical("UDP %s: %s", c.UDP, cause(ctx, c, err))
	}
	defer func() { _ = conn.Close() }()
	_ = conn.SetDeadline(time.Now().Add(min(udpWait, c.Timeout.Std()))) // fails only if conn is closed
	if _, err = conn.Write(nil); err == nil {
		_, err = conn.Read(make([]byte, 64<<10)) // Windows reports an error for a datagram that doesn't fit
	}
	if err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
		return critical("UDP %s: %v", c.UDP, err)
	}
	return result{health: catalog.HealthPassing, output: "UDP " + c.UDP + ": not rejected"}
}
