package floating

import (
	"context"
	"net"
	"net/netip"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

// hostPollInterval applies where the kernel doesn't report changes, and after a failure.
const hostPollInterval = 250 * time.Millisecond

// FollowHost reports the addresses of the process's network namespace, now and whenever they may have changed, until ctx is done.
func FollowHost(ctx context.Context, report func([]netip.Addr)) {
	read := func() bool {
		addresses, err := hostAddresses()
		if err == nil {
			report(addresses)
		}

		return err == nil
	}

	for ctx.Err() == nil {
		followEvents(ctx, read)
		read()
		retry.Sleep(ctx, hostPollInterval)
	}
}

func hostAddresses() ([]netip.Addr, error) {
	assigned, err := net.InterfaceAddrs()
	if err != nil {
		return nil, err
	}

	addresses := make([]netip.Addr, 0, len(assigned))

	for _, one := range assigned {
		if prefix, err := netip.ParsePrefix(one.String()); err == nil {
			addresses = append(addresses, prefix.Addr())
		}
	}

	return addresses, nil
}
