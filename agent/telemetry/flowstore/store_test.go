package flowstore_test

import (
	"flag"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/telemetry/flowstore"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/meter"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// host is a proxy's meter and an agent's store, with a clock of their own.
type host struct {
	*flowstore.Store
	t     *testing.T
	dir   string
	meter *meter.Meter
	now   time.Time
	sent  uint64
}

func newHost(t *testing.T) *host {
	t.Helper()
	h := &host{t: t, dir: filepath.Join(t.TempDir(), "flows"), now: time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC)}
	h.meter = meter.New("proxy", "", h.now)
	h.restart()
	return h
}

func (h *host) must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

func (h *host) restart() {
	var err error
	h.Store, err = flowstore.Open(h.dir, slog.New(slog.DiscardHandler), h.now)
	h.must(err)
}

// pass lets a time pass with requests on each edge. Their latency is log-normal around 10 ms.
func (h *host) pass(d time.Duration, edges, requests int) {
	for i := range edges {
		c := h.meter.Edge(meter.Link{
			Source: spiffe.Service("mesh.example.com", "shop", fmt.Sprint("caller-", i/5)), Destination: spiffe.Service("mesh.example.com", "shop", "api"), Port: "http",
		}).Request(fmt.Sprintf("/v1/collection%d/17", i%100), false, &meter.Outcome{Method: "GET", Decision: flow.Passed, Class: 2})
		for range requests {
			c.Request(time.Duration(1e7 * math.Exp(rand.NormFloat64())))
			h.sent++
		}
	}
	h.now = h.now.Add(d)
	for _, b := range h.meter.Pull(h.Pull(), h.now) {
		h.Add(b)
	}
}

func (h *host) count(q tally.Question) (n uint64, inexact string) {
	table, inexact, err := h.Read(q, h.now)
	h.must(err)
	for _, v := range table {
		n += v.Requests
	}
	return n, inexact
}

func (h *host) last(d time.Duration) (uint64, string) {
	return h.count(tally.Ask(flow.Window{Since: h.now.Add(-d)}, h.now))
}

func heap() float64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return float64(m.HeapAlloc) / (1 << 20)
}

var fullDay = flag.Bool("full-day", false, "give TestADayOf500Edges traffic in every minute")

// TestADayOf500Edges measures proxy and agent together. Without -full-day, only the
// last six hours have traffic in every minute, which is more than the disk has room for.
func TestADayOf500Edges(t *testing.T) {
	if testing.Short() {
		t.Skip("the capacity limits can only be measured at full size")
	}

	before := heap()
	h := newHost(t)
	var memory, disk float64
	for end := h.now.Add(24 * time.Hour); h.now.Before(end); {
		switch left := end.Sub(h.now); {
		case left <= 6*time.Minute:
			if h.pass(time.Second, 500, 10); left < 70*time.Second {
				memory = max(memory, heap()-before)
			}
			if h.now.Second()%30 != 0 {
				continue
			}
		case *fullDay:
			h.pass(time.Minute, 500, 600)
		case left <= 6*time.Hour:
			if h.pass(time.Minute, 500, 50); h.now.Minute()%6 != 0 {
				continue
			}
		default:
			h.pass(10*time.Minute, 500, 200)
		}
		h.must(h.Save(h.now))
		files, err := os.ReadDir(h.dir)
		h.must(err)
		blocks := int64(0)
		for _, f := range files {
			info, err := f.Info()
			h.must(err)
			blocks += (info.Size() + 4095) / 4096
		}
		disk = max(disk, float64(blocks)/256)
	}
	for _, d := range []time.Duration{10 * time.Second, time.Minute, 5 * time.Minute} {
		if n, inexact := h.last(d); n != 5000*uint64(d.Seconds()) || inexact != "" {
			t.Errorf("the last %s: %d requests; %s", d, n, inexact)
		}
	}
	h.restart()
	n, inexact := h.last(24 * time.Hour)
	t.Logf("500 edges for 24 h: at most %.2f MiB of memory and %.1f MiB of disk; after a restart, %d of %d requests", memory, disk, n, h.sent)
	if memory > 4 || disk > 20 || n != h.sent || inexact != "" {
		t.Errorf("want at most 4 and 20 MiB, and all requests; %s", inexact)
	}
	h.pass(26*time.Hour, 0, 0)
	h.must(h.Save(h.now))
	if files, _ := os.ReadDir(h.dir); len(files) > 0 {
		t.Errorf("a day later, %d files are left", len(files))
	}
}

func TestEveryWindowIsExact(t *testing.T) {
	h := newHost(t)
	for range 180 {
		h.pass(time.Minute, 1, 60)
	}
	for range 437 {
		h.pass(time.Second, 1, 1)
	}
	h.must(h.Save(h.now))
	for i := range 120 {
		ago := time.Duration(math.Pow(9000, rand.Float64())) * time.Second
		skewed := h.now.Add(time.Duration(i%3-1) * time.Hour) // the server's clock
		q := tally.Ask(flow.Window{By: []flow.View{flow.ByEdge, flow.ByTime}[i%2], Since: skewed.Add(-ago), Until: skewed.Add(-rand.N(ago))}, skewed)
		table, inexact, err := h.Read(q, h.now)
		flows := q.Report(table).Flows
		if err != nil || inexact != "" || len(flows) == 0 {
			t.Fatalf("%+v: %v %s", q, err, inexact)
		}
		for _, f := range flows {
			if f.Rate != 1 {
				t.Fatalf("%+v: %+v", q, f)
			}
		}
	}
}

func TestCrashesNeitherLoseNorDouble(t *testing.T) {
	h := newHost(t)
	for i := range 200 {
		h.pass(7*time.Second, 2, 1)
		switch i % 11 {
		case 1:
			h.must(h.Save(h.now))
		case 3: // before a save
			h.restart()
		case 5: // before the proxy learns of one
			h.must(h.Save(h.now))
			h.restart()
		case 8: // between two of its files
			path := filepath.Join(h.dir, fmt.Sprintf("600-%d.counts", h.now.Truncate(10*time.Minute).Unix()))
			old, err := os.ReadFile(path)
			if h.must(h.Save(h.now)); err == nil {
				h.must(os.WriteFile(path, old, 0o600))
			}
			h.restart()
		}
	}
	whole, _ := h.last(time.Hour)
	byMinute, _ := h.count(tally.Ask(flow.Window{By: flow.ByTime}, h.now))
	if whole != h.sent || byMinute != h.sent {
		t.Errorf("%d and %d of %d", whole, byMinute, h.sent)
	}
}

func TestTroubleWithTheDisk(t *testing.T) {
	h := newHost(t)
	h.pass(10*time.Minute, 1, 1)
	h.pass(10*time.Minute, 1, 2)
	h.must(os.Remove(h.dir))
	if err := h.Save(h.now); err == nil {
		t.Error("saved without a directory")
	}
	h.must(os.Mkdir(h.dir, 0o700))
	h.must(h.Save(h.now))
	files, _ := filepath.Glob(h.dir + "/600-*")
	h.must(os.Truncate(files[0], 100))
	h.restart()
	if n, inexact := h.last(time.Hour); n != 2 || !strings.Contains(inexact, "cannot read") {
		t.Errorf("with a torn file: %d, %q", n, inexact)
	}
}

func TestAClockThatWasWrong(t *testing.T) {
	h := newHost(t)
	for _, jump := range []time.Duration{time.Second, 1000 * time.Hour, time.Second, -1000 * time.Hour, time.Second} {
		h.pass(jump, 1, 1)
		h.must(h.Save(h.now))
	}
	h.pass(20*time.Second, 0, 0)
	h.pass(time.Second, 1, 5)
	if n, _ := h.last(10 * time.Second); n != 5 {
		t.Errorf("%d requests", n)
	}
}

// recentReports returns the reports of several views for the last 20 seconds and 2 minutes.
func (h *host) recentReports() (all []flow.Report) {
	for _, by := range []flow.View{flow.ByTime, flow.ByEdge, flow.ByCall} {
		for _, ago := range []time.Duration{20 * time.Second, 2 * time.Minute} {
			q := tally.Ask(flow.Window{By: by, Since: h.now.Add(-ago)}, h.now)
			table, inexact, err := h.Read(q, h.now)
			h.must(err)
			report := q.Report(table)
			q.Rank(&report)
			tally.Remark{Inexact: inexact}.AddTo(&report.Coverage, "vm-a")
			all = append(all, report)
		}
	}
	return all
}

func TestRestartKeepsTheResolution(t *testing.T) {
	h := newHost(t)
	for i := range 215 {
		h.pass(time.Second, 1, i%17)
	}
	want := h.recentReports()
	h.must(h.Close(h.now))
	h.restart()
	h.pass(0, 0, 0) // the proxy delivers its batches again
	if diff := cmp.Diff(want, h.recentReports()); diff != "" {
		t.Error(diff)
	}
}

func TestCrashCausesNoSpikes(t *testing.T) {
	h := newHost(t)
	for i := range 215 {
		switch h.pass(time.Second, 1, 5); i {
		case 100: // the file from this restart must not be loaded again after the crash
			h.must(h.Close(h.now))
			h.restart()
		case 200:
			h.must(h.Save(h.now))
		case 207:
			h.restart()
		}
	}
	for _, report := range h.recentReports() {
		if len(report.Inexact) != 1 || len(report.Flows) == 0 {
			t.Errorf("want flows that are marked as approximate: %+v", report)
		}
		for _, f := range report.Flows {
			if f.Rate != 5 || f.Latency.Count() != f.Requests {
				t.Errorf("since %s, step %s: rate %v, and %d latencies for %d requests", report.Since, f.Time, f.Rate, f.Latency.Count(), f.Requests)
			}
		}
	}
}

func TestLongBatchesCauseNoSpikes(t *testing.T) {
	h := newHost(t)
	for range 5 {
		h.pass(24*time.Second, 1, 24*5)
	}
	for _, f := range h.recentReports()[1].Flows {
		if f.Rate != 5 {
			t.Errorf("step %s: rate %v, want 5", f.Time, f.Rate)
		}
	}
}

// A proxy reports its open sessions when a query arrives. By then, the host's clock may be past the end of the window.
func TestSessionsThatAreReportedOnArrival(t *testing.T) {
	for name, window := range map[string]flow.Window{
		"observed": {By: flow.ByCall, Observed: true},
		"use":      {By: tally.ByUse},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHost(t)
			h.pass(900*time.Millisecond, 0, 0)
			q := tally.Ask(window, h.now)
			h.pass(200*time.Millisecond, 0, 0)

			link := meter.Link{
				Source:      spiffe.Service("mesh.example.com", "shop", "web"),
				Destination: spiffe.Service("mesh.example.com", "shop", "db"),
			}
			outcome := meter.Outcome{Decision: flow.Passed, Observation: flow.Observation{Would: "deny"}}
			h.meter.Edge(link).Counter(&outcome).Use()
			h.pass(time.Millisecond, 0, 0)

			table, _, err := h.Read(q, h.now)
			h.must(err)
			if len(table) != 1 {
				t.Errorf("got %d rows, want the open session", len(table))
			}
		})
	}
}
