package meshgateway

import (
	"testing"
	"time"
)

// Until its health check fails, a load balancer refuses some attempts. A run of those must not look like an outage.
func TestDialerBacksOffOnlyFromSilentAddress(t *testing.T) {
	t.Parallel()

	d := &dialer{}
	used := &link{gateway: &Gateway{}, dialer: d}
	if err := used.use(0); err != nil {
		t.Fatal(err)
	}

	start := d.heard
	failuresUntil := func(from time.Time, elapsed time.Duration) (n int) {
		for now := from; now.Sub(start) < elapsed; now = d.notBefore {
			d.backOff(now)
			n++
		}

		return n
	}

	if n := failuresUntil(start, linkTimeout); n < 20 {
		t.Errorf("%d attempts before the address counts as silent, want at least 20", n)
	}

	if n := failuresUntil(d.notBefore, time.Minute); n > 120 {
		t.Errorf("%d attempts in a minute of silence, want at most 120", n)
	}
}
