package ratelimit_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/tests/testutil/check"
)

// wait advances the clock without sending requests.
func (f *fleet) wait(d time.Duration) {
	for end := f.now.Add(d); f.now.Before(end); {
		f.now = f.now.Add(min(25*time.Millisecond, end.Sub(f.now)))
		for _, h := range f.hosts {
			if !f.now.Before(h.due) {
				f.exchange(h)
			}
		}
	}
}

// A sender sends requests at an interval, and returns how many were admitted.
type sender func(requests int, interval time.Duration) int

// eachQuota runs a test for each combination of a limit, a number of hosts and a distribution of requests.
func eachQuota(t *testing.T, test func(t *testing.T, f *fleet, r traffic.Rate, send sender)) {
	t.Helper()

	small, large := traffic.Rate{Count: 10, Period: time.Minute}, traffic.Rate{Count: 200, Period: 10 * time.Second}
	specs := map[traffic.RateLimit]traffic.Rate{
		{PerHeader: traffic.HeaderRate{Name: "x", Rate: small}}: small,
		{PerSource: perSecond(10)}:                              perSecond(10),
		{Total: large}:                                          large,
	}
	distributions := map[string]func(f *fleet, request int) int{
		"one host": func(*fleet, int) int { return 0 },
		"even":     func(_ *fleet, request int) int { return request },
		"moving":   func(_ *fleet, request int) int { return request / 25 },
		"random":   func(f *fleet, _ int) int { return f.random.Int() },
	}

	for spec, r := range specs {
		for name, pick := range distributions {
			for _, hosts := range check.Quick([]int{3}, []int{1, 3, 25}) {
				t.Run(fmt.Sprint(r, " ", name, " ", hosts), func(t *testing.T) {
					f, sent := newFleet(t, hosts, spec), 0
					f.wait(4 * time.Second)

					test(t, f, r, func(requests int, interval time.Duration) (admitted int) {
						for range requests {
							f.wait(interval)
							if f.admit(f.hosts[pick(f, sent)%hosts], 1, "ann") {
								admitted++
							}
							sent++
						}

						return admitted
					})
				})
			}
		}
	}
}

func TestClientWithinQuotaIsNeverRejected(t *testing.T) {
	eachQuota(t, func(t *testing.T, f *fleet, r traffic.Rate, send sender) { //nolint:thelper // it is the test
		refill := r.Period / time.Duration(r.Count)
		burst := send(r.Count, 0)
		sustained := send(r.Count, refill)
		f.wait(r.Period)
		spread := send(r.Count, refill/6)

		if burst != r.Count || sustained != r.Count || spread != r.Count {
			t.Errorf("admitted %d at once, %d at the refill rate and %d after a pause, want %d each", burst, sustained, spread, r.Count)
		}
	})
}

// TestQuotaOvershootIsBounded checks the bound under "Accuracy" in the rate limit guide.
func TestQuotaOvershootIsBounded(t *testing.T) {
	for _, factor := range []float64{2, 30} {
		eachQuota(t, func(t *testing.T, f *fleet, r traffic.Rate, send sender) { //nolint:thelper // it is the test
			const seconds = 60
			offered := factor * r.PerSecond()
			got := float64(send(int(seconds*offered), time.Duration(float64(time.Second)/offered)))

			exact := float64(r.Count) + seconds*r.PerSecond()
			hosts := float64(len(f.hosts))
			excess := min(4*offered+hosts, hosts*(float64(r.Count)+4*r.PerSecond()))
			if got < exact-2 || got > exact+excess {
				t.Errorf("at %v times the rate, admitted %v, want %v plus at most %.0f", factor, got, exact, excess)
			}
		})
	}
}

func TestQuotaFallsBackToShares(t *testing.T) {
	r := traffic.Rate{Count: 30, Period: time.Hour}
	for name, c := range map[string]struct {
		spec  traffic.RateLimit
		fault func(*fleet)
		want  int
	}{
		"no leader":                  {traffic.RateLimit{PerSource: r}, func(f *fleet) { f.ledger = nil }, 10},
		"new leader":                 {traffic.RateLimit{PerSource: r}, func(f *fleet) { f.ledger = new(ratelimit.Ledger) }, 30},
		"key, unreachable host":      {traffic.RateLimit{PerSource: r}, func(f *fleet) { f.hosts[1].cut = true }, 30},
		"total, unreachable host":    {traffic.RateLimit{Total: r}, func(f *fleet) { f.hosts[1].cut = true }, 10},
		"total, host without counts": {traffic.RateLimit{Total: r}, func(f *fleet) { f.hosts[1].old = true }, 10},
	} {
		f := newFleet(t, 3, c.spec)
		f.wait(4 * time.Second)
		c.fault(f)
		f.wait(10 * time.Second)

		admitted := 0
		for f.admit(f.hosts[0], 1, "") {
			admitted++
		}

		if admitted != c.want {
			t.Errorf("%s: one host admitted %d, want %d", name, admitted, c.want)
		}
	}
}

func TestSpentQuotaReachesOtherHostsInACrowd(t *testing.T) {
	f := newFleet(t, 3, traffic.RateLimit{PerSource: traffic.Rate{Count: 10, Period: time.Hour}})
	f.wait(4 * time.Second)

	for key := range uint64(3000) {
		f.admit(f.hosts[0], 2+key, "")
	}
	for range 10 {
		f.admit(f.hosts[0], 1, "")
	}
	f.wait(2 * time.Second)

	if f.admit(f.hosts[1], 1, "") {
		t.Error("a key that spent its quota on one host was admitted on another")
	}
}
