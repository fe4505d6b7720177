package ratelimit_test

import (
	"math"
	"math/rand/v2"
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/tests/testutil/check"
)

var api = ratelimit.ID{Service: catalog.Name{Namespace: "default", Name: "api"}, Scope: "service"}

func perSecond(n int) traffic.Rate { return traffic.Rate{Count: n, Period: time.Second} }

type header []byte

func (h header) HeaderValue(string, int) ([]byte, bool) { return h, len(h) > 0 }

// fleet is hosts and a leader on a clock of its own.
type fleet struct {
	t      *testing.T
	now    time.Time
	random *rand.Rand
	spec   traffic.RateLimit
	ledger *ratelimit.Ledger // nil: there is no leader
	hosts  []*host
	loss   float64 // of the leader's answers
}

type host struct {
	ratelimit.Set
	name      string
	limiter   *ratelimit.Limiter
	due       time.Time
	cut, gone bool
	old       bool // it reports no counts
}

func newFleet(t *testing.T, hosts int, spec traffic.RateLimit) *fleet {
	t.Helper()
	f := &fleet{t: t, now: time.Unix(1e9, 0), random: rand.New(rand.NewPCG(1, 2)), spec: spec, ledger: new(ratelimit.Ledger)}
	for range hosts {
		f.add()
	}
	return f
}

// withoutCounts makes the hosts rely on their shares alone.
func (f *fleet) withoutCounts() *fleet {
	for _, h := range f.hosts {
		h.old = true
	}

	return f
}

func (f *fleet) add() {
	h := &host{name: strconv.Itoa(len(f.hosts)), due: f.now.Add(time.Duration(f.random.IntN(250)) * time.Millisecond)}
	h.limiter = h.Configure(map[ratelimit.ID]traffic.RateLimit{api: f.spec}, f.now)[api]
	f.hosts = append(f.hosts, h)
}

func (f *fleet) members(ratelimit.ID) map[string]bool {
	all := map[string]bool{}
	for _, h := range f.hosts {
		if !h.gone {
			all[h.name] = true
		}
	}
	return all
}

func (f *fleet) exchange(h *host) {
	usage := h.Usage(f.now)
	if !h.old {
		h.AddCounts(usage)
	}
	if h.due = f.now.Add(ratelimit.BusyInterval); h.cut || f.ledger == nil {
		return
	}
	if grant := f.ledger.Report(h.name, usage, f.members, f.now); f.random.Float64() >= f.loss {
		h.Grant(grant.Shares, f.now)
		h.due = f.now.Add(grant.Next)
	}
}

// report is exchange, and checks the sum of the shares.
func (f *fleet) report(h *host) {
	f.exchange(h)
	sum := 0.0
	for _, h := range f.hosts {
		if !h.gone {
			sum += h.Shares()[0].Total
		}
	}
	if sum > 1 {
		f.t.Fatalf("the shares in force add up to %.3f", sum)
	}
}

func (f *fleet) admit(h *host, source uint64, user string) bool {
	_, ok := ratelimit.Admit(nil, h.limiter, &ratelimit.Request{Now: f.now, Source: source, Headers: header(user)})
	return ok
}

// run sends each host up to 1,000 requests a second at random times, and returns how many a second were admitted and refused.
func (f *fleet) run(seconds int, rates ...float64) (admitted, refused float64) {
	for range seconds * 1000 {
		f.now = f.now.Add(time.Millisecond)
		for i, h := range f.hosts {
			if !f.now.Before(h.due) {
				f.report(h)
			}
			if i >= len(rates) || f.random.Float64()*1000 >= rates[i] {
				continue
			}
			if f.admit(h, 1, "ann") {
				admitted++
			} else {
				refused++
			}
		}
	}
	return admitted / float64(seconds), refused / float64(seconds)
}

// want demands a rate within 10 % in the third second of a load, and afterwards.
func (f *fleet) want(what string, want float64, rates ...float64) {
	f.t.Helper()
	f.run(2, rates...)
	for _, seconds := range []int{1, 5} {
		if got, _ := f.run(seconds, rates...); math.Abs(got-want) > want/10 {
			f.t.Errorf("%s: %.0f/s over %d s, want %.0f", what, got, seconds, want)
		}
	}
}

func TestSharesFollowTheLoad(t *testing.T) {
	for name, spec := range map[string]traffic.RateLimit{
		"total": {Total: perSecond(300)}, "per source": {PerSource: perSecond(300)},
		"per header": {PerHeader: traffic.HeaderRate{Name: "X-User", Rate: perSecond(300)}},
	} {
		f := newFleet(t, 3, spec)
		if name != "total" {
			f.run(2, 600, 100, 20) // spends the key's burst; see TestQuotaOvershootIsBounded
		}
		for _, load := range [][]float64{{600, 100, 20}, {20, 100, 600}, {0, 1000, 0}, {1000, 0, 0}, {400, 400, 400}} {
			f.want(name, 300, load...)
		}
		f = newFleet(t, 20, spec)
		if _, refused := f.run(30, 200, 10); refused > 1 {
			t.Errorf("%s: %.1f/s are refused below the limit, with nearly all on one host of 20", name, refused)
		}
	}
}

func TestHostsOutOfTouch(t *testing.T) {
	f := newFleet(t, 3, traffic.RateLimit{Total: perSecond(300)})
	f.want("even", 300, 500, 500, 500)
	f.hosts[0].cut = true
	f.want("the host that is cut off", 100, 900, 0, 0)
	f.want("the others", 200, 0, 900, 0)
	f.ledger = new(ratelimit.Ledger)
	f.want("the others under a new leader", 200, 0, 0, 900)
	if got := f.ledger.Stranded(f.now); len(got) != 1 || got[0].Hosts[0] != "0" || math.Abs(got[0].Share-0.33) > 0.02 {
		t.Errorf("stranded: %+v", got)
	}
	f.hosts[0].gone = true
	f.want("after it has left", 300, 0, 0, 900)
	f.add()
	f.want("a new host", 300, 0, 0, 0, 900)
	f.ledger = nil
	f.want("without servers", 300, 0, 900, 900, 900)
	if got, _ := f.run(5, 0, 900); got < 3 {
		t.Errorf("a host that was idle admits %.1f/s without servers", got)
	}
}

func TestLimitThatIsNewerThanAnOutage(t *testing.T) {
	f := newFleet(t, 3, traffic.RateLimit{Total: perSecond(300)})
	f.hosts[0].cut = true
	f.want("two of three", 200, 0, 900, 50)
}

// TestSharesNeverExceedTheLimit relies on the check in report.
func TestSharesNeverExceedTheLimit(t *testing.T) {
	f := newFleet(t, 5, traffic.RateLimit{Total: perSecond(300)})
	f.run(2)
	f.loss = 0.3
	for range check.Quick(100, 500) {
		var rates []float64
		for _, h := range f.hosts {
			h.cut = f.random.IntN(4) == 0
			rates = append(rates, float64(f.random.IntN(2)*f.random.IntN(1000)))
		}
		if f.random.IntN(4) == 0 {
			f.ledger = new(ratelimit.Ledger)
		}
		f.run(1+f.random.IntN(4), rates...)
	}
	for _, h := range f.hosts {
		f.loss, h.cut = 0, false
	}
	f.want("afterwards", 300, 900)
}

func TestCountIsTheBurstSize(t *testing.T) {
	for _, hosts := range []int{1, 3} {
		for _, count := range []int{1, 2, 5, 20, 30} {
			r := traffic.Rate{Count: count, Period: time.Hour}
			for _, spec := range []traffic.RateLimit{{Total: r}, {PerSource: r}, {PerHeader: traffic.HeaderRate{Name: "x", Rate: r}}} {
				f, admitted := newFleet(t, hosts, spec).withoutCounts(), 0
				f.run(4)
				for f.admit(f.hosts[admitted%hosts], 1, "ann") {
					admitted++
				}
				if admitted < count || admitted >= count+hosts {
					t.Errorf("%+v on %d hosts: the first rejection came after %d requests", spec, hosts, admitted)
				}
			}
		}
	}
}

func TestBurstSurvivesMovingShares(t *testing.T) {
	f, admitted := newFleet(t, 3, traffic.RateLimit{Total: traffic.Rate{Count: 30, Period: time.Hour}}), 0
	f.run(4)
	for i := range 45 { // each request moves the shares
		if f.admit(f.hosts[i%3], 1, "ann") {
			admitted++
		}
		f.run(1)
	}
	if admitted != 30 {
		t.Errorf("%d requests were admitted, want 30", admitted)
	}
}

func TestNewKeyGetsOneBurst(t *testing.T) {
	for _, load := range [][]float64{{100, 100, 100}, {100}} {
		f := newFleet(t, 3, traffic.RateLimit{PerSource: traffic.Rate{Count: 30, Period: time.Hour}}).withoutCounts()
		f.run(4)
		if admitted, _ := f.run(4, load...); 4*admitted != 30 {
			t.Errorf("on %d hosts, %v requests were admitted, want 30", len(load), 4*admitted)
		}
	}
}

func TestKeysAreApart(t *testing.T) {
	hourly := func(n int) traffic.Rate { return traffic.Rate{Count: n, Period: time.Hour} }
	f := newFleet(t, 1, traffic.RateLimit{PerSource: hourly(8), PerHeader: traffic.HeaderRate{Name: "x", Rate: hourly(5)}})
	admitted := func(source uint64, user string) (n int) {
		for range 20 {
			if f.admit(f.hosts[0], source, user) {
				n++
			}
		}
		return n
	}
	// What one rate refuses takes nothing from the other: bob has 2 left.
	if got, want := [...]int{admitted(1, "ann"), admitted(1, "bob"), admitted(2, "bob"), admitted(3, "")}, [...]int{5, 3, 2, 5}; got != want {
		t.Errorf("admitted %v, want %v", got, want)
	}
	for i := range uint64(200_000) {
		f.admit(f.hosts[0], 10+i, strconv.FormatUint(i, 10))
	}
	if n := admitted(4, "ann"); n != 0 {
		t.Errorf("a flood of keys gave a limited one %d more requests", n)
	}
	if keys := len(f.hosts[0].Usage(f.now.Add(time.Second))[0].Keys); keys != 1024 {
		t.Errorf("%d keys are reported, want the most that a report holds", keys)
	}
}

func TestStrangerGetsNoShare(t *testing.T) {
	f := newFleet(t, 1, traffic.RateLimit{Total: perSecond(300)})
	f.run(1)
	if got := f.ledger.Report("other", []ratelimit.Usage{{ID: api, Held: 1, Demand: 9}}, f.members, f.now); len(got.Shares) > 0 {
		t.Errorf("it got %+v", got)
	}
	f.want("afterwards", 300, 900)
}

func BenchmarkAdmit(b *testing.B) {
	var set ratelimit.Set
	r := perSecond(1e8)
	req := ratelimit.Request{Now: time.Now(), Source: 1, Headers: header("user-12345")}
	l := set.Configure(map[ratelimit.ID]traffic.RateLimit{api: {Total: r, PerSource: r, PerHeader: traffic.HeaderRate{Name: "x", Rate: r}}}, req.Now)[api]
	b.ReportAllocs()
	for b.Loop() {
		req.Now = req.Now.Add(time.Microsecond)
		ratelimit.Admit(nil, l, &req)
	}
}
