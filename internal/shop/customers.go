package shop

import (
	"context"
	"math/rand/v2"
	"time"

	"golang.org/x/sync/errgroup"
)

// Customers arrive at random, and several times as often during a burst.
const (
	quietInterval = 300 * time.Millisecond
	burstInterval = 80 * time.Millisecond
	burstLength   = 4 * time.Second
	betweenBursts = 20 * time.Second
	maxInFlight   = 64
)

// RunCustomers sends about five requests per second to the gateway on this host until ctx is done. Like real customers, they
// keep arriving when the shop is slow. It passes the result of each request to report, from several goroutines.
func (h *Host) RunCustomers(ctx context.Context, gatewayPort uint16, report func(error)) {
	gateway := newHTTPCaller(loopback(gatewayPort), h.Dial)
	defer gateway.close()
	mix := []string{browse, browse, addToCart, checkOut}
	visit := func() error {
		callCtx, cancel := context.WithTimeout(ctx, 2*callTimeout)
		defer cancel()
		err := gateway.call(callCtx, mix[rand.IntN(len(mix))]) //nolint:gosec // simulated traffic
		if ctx.Err() == nil {
			report(err)
		}
		return nil
	}
	var visits errgroup.Group
	visits.SetLimit(maxInFlight)
	arrive := func(interval, length time.Duration) {
		for end := time.Now().Add(length); time.Now().Before(end) && wait(ctx, exponential(interval)); {
			visits.TryGo(visit)
		}
	}
	for ctx.Err() == nil {
		arrive(quietInterval, betweenBursts/2+exponential(betweenBursts/2))
		arrive(burstInterval, burstLength)
	}
	_ = visits.Wait() // visit returns no errors
}
