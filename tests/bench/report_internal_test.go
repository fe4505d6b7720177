package main

import (
	"encoding/xml"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/bench/headline"
	"github.com/meshd/meshd/tests/testutil/check"
)

// inventedReport has every row of a full run. In each, mesh-proxy costs 30 µs and adds 0.2 ms, and the machine's speed drifts.
func inventedReport() *report {
	r := &report{Versions: []string{"mesh-proxy v9, go1.27"}, Memory: []memoryResult{{Name: meshName, Near: 5 << 20}}}
	costs := map[string]float64{directName: 0, baseName: 36, haproxyName: 60, haproxyH2Name: 40, envoyName: 20}
	for _, w := range rows() {
		result := &rowResult{row: w, Name: w.name, Counts: map[string]counts{meshName: {Syscalls: new(11.5), Busiest: new(1.2)}}}
		for _, drift := range []float64{0.5, 0.5, 1, 1, 1, 2, 2} {
			s := sample{Results: map[string]measurement{}}
			for _, c := range (options{peers: columns()}).contenders(w.peers...) {
				cost, ok := costs[c.name]
				if !ok {
					cost = 30
				}
				latency := 100*time.Microsecond + time.Duration(cost)*200*time.Microsecond/30
				s.Results[c.name] = measurement{CPU: cost * drift, P50: latency.Seconds() * 1000, P90: cost, P99: cost, BytesPerSecond: cost}
			}
			result.Samples = append(result.Samples, s)
		}
		if !w.extra {
			r.Rows = append(r.Rows, result)
		}
	}
	return r
}

func wantLines(t *testing.T, text string, lines ...string) {
	t.Helper()
	for _, want := range lines {
		if !strings.Contains(text, want) {
			t.Errorf("no %q in:\n%s", want, text)
		}
	}
}

// The page shows paired ratios, and has everything that the README quotes.
func TestPage(t *testing.T) {
	page := inventedReport().pageSection().Markdown()
	wantLines(t, page,
		"| traffic | mesh-proxy | ÷ HAProxy | ÷ HAProxy-h2 | ÷ Envoy | ÷ Envoy-h2 | ÷ nghttpx |\n",
		"| HTTP/1.1, 100 B | 30.0 µs | 0.500 (0.500 to 0.500) | 0.750 (0.750 to 0.750) | **1.500 (1.500 to 1.500)** | 1.000 (1.000 to 1.000) | – |\n",
		"| next to downloads at equal rates | p99 | ",
		"| next to two downloads | download GB/s | 0.00 | **0.500 (0.500 to 0.500)** | ",
		"| burst of 100 with no link | p90 | ",
		"| bulk transfer | 0.03 s/GB | ",
		"| HTTP/1.1 at 1,000 requests/s | added median | 0.20 | 0.500 (0.500 to 0.500) | ",
	)
	for _, never := range []string{"| control", "÷ control", "| base", "÷ base", "system calls", "Handshakes", "Idle host", "Ingress gateway"} {
		if strings.Contains(page, never) {
			t.Errorf("the page has %q", never)
		}
	}
	wantLines(t, readmeSection(t, page),
		"50% more for small HTTP/1.1 requests (Envoy)",
		"add 0.20 ms to the median latency",
		"- HTTP/1.1, 100 B: CPU 1.5× (Envoy)\n",
	)
}

// The printed report has what the page leaves out.
func TestPrintedReport(t *testing.T) {
	var out strings.Builder
	check.NoError(t, inventedReport().write(&out, options{}))
	wantLines(t, strings.Join(strings.Fields(out.String()), " "),
		"HTTP/1.1, 100 B 7 30.0 µs 11.5 1.000 (1.000 to 1.000) 0.833 (0.833 to 0.833) ",
		" Handshakes ",
		" 2.4% (1.20×) ",
		"base 7 0.000% 36.000% 36.000% 0.833 (0.833 to 0.833) ",
		"HTTP/1.1 at 1,000 requests/s added median 0.00 0.20 0.20 0.24 0.40 ",
	)
}

// readmeSection summarizes a proxy section together with the other published sections.
func readmeSection(t *testing.T, proxy string) string {
	t.Helper()

	sections := headline.Split(string(check.Must(os.ReadFile("../../docs/benchmarks.md"))))
	sections.Proxy = proxy
	summary, err := headline.Summarize(sections)
	check.NoError(t, err)

	return summary.Section
}

// Rows that failed or ran out of time leave the rest publishable.
func TestPageWithoutEnoughSamples(t *testing.T) {
	r := inventedReport()
	r.Rows[0].Samples = r.Rows[0].Samples[:minSamples-1]
	for _, result := range r.Rows {
		if result.Name == "rate" {
			result.Samples = nil
		}
	}

	page := r.pageSection().Markdown()
	wantLines(t, page, "inconclusive, with too few samples: http1 (5), rate (0)\n", "inconclusive: 1. ")

	wantLines(t, readmeSection(t, page), "inconclusive for small HTTP/1.1 requests")
}

func TestChartShowsBestPeer(t *testing.T) {
	r := inventedReport()
	r.Rows = r.Rows[:2] // only the first has Envoy

	svg := r.chart().SVG()
	check.NoError(t, xml.Unmarshal(svg, new(struct{})))
	wantLines(t, string(svg), "Wins: 1, losses: 1, ties: 0", `class="loss">1.50 ×<`, ">Envoy<", `class="win">0.75 ×<`, ">HAProxy-h2<")
}

// withControls returns a row in which HAProxy always costs twice as much, and the control's CPU time varies.
func withControls(name string, controls ...float64) *rowResult {
	r := newRowResult(row{name: name, section: httpSection, latency: true, peers: []string{haproxyName}})
	r.Took, r.lastTook = time.Minute, time.Second
	for _, cpu := range controls {
		results := map[string]measurement{meshName: {CPU: 100, P50: 1}, controlName: {CPU: cpu, P50: 1}, haproxyName: {CPU: 200, P50: 2}}
		r.Samples = append(r.Samples, sample{Results: results})
	}

	return r
}

func TestControlDecidesEachMetric(t *testing.T) {
	for _, test := range []struct {
		result      *rowResult
		cpu, median outcome
	}{
		{withControls("agrees", 97, 99, 100, 101, 102, 104), win, win},
		{withControls("negligible bias", 100.2, 100.3, 100.4, 100.5, 100.6, 100.7), win, win},
		{withControls("too few", 100, 100, 100, 100, 100), inconclusive, inconclusive},
		{withControls("biased", 102, 102, 103, 103, 104, 104), inconclusive, win},
		{withControls("noisy", 90, 100, 110, 115, 120, 130), inconclusive, win},
	} {
		for i, want := range []outcome{test.cpu, test.median} {
			m := test.result.row.metrics()[i]
			if got := test.result.compare(haproxyName, m).outcome; got != want {
				t.Errorf("%s, %s: got %s, want %s", test.result.Name, m.name, got, want)
			}
		}
	}
}

func TestNextRow(t *testing.T) {
	key, failed, slow := withControls("key", 100), withControls("failed"), withControls("slow", 100)
	key.row.key = true
	failed.failures[meshName] = maxFailures
	slow.lastTook = time.Hour

	hopeless := withControls("hopeless", slices.Repeat([]float64{110}, maxUrgentSamples)...)
	hopeless.Took = time.Hour

	results := []*rowResult{
		failed, slow, hopeless,
		withControls("narrow", 100, 100, 100, 100, 100, 100.1),
		withControls("wide", 90, 95, 100, 100, 105, 110),
		withControls("biased", 103, 103, 103, 103, 103, 103),
		withControls("new"), key,
	}

	var order []string
	for range results {
		if next := (options{}).nextRow(results, time.Minute); next != nil {
			order = append(order, next.Name)
			results = slices.DeleteFunc(results, func(r *rowResult) bool { return r == next })
		}
	}

	if want := []string{"key", "new", "biased", "wide", "hopeless", "narrow"}; !slices.Equal(order, want) {
		t.Errorf("got %q, want %q", order, want)
	}
}

func TestLinksOpened(t *testing.T) {
	listen := func() error {
		socket, err := net.Listen("tcp", "127.0.0.1:0")
		if err == nil {
			t.Cleanup(func() { check.NoError(t, socket.Close()) })
		}
		return err
	}
	check.NoError(t, listen())

	lanes := []lane{{name: directName}, {parts: []part{{pids: []int{os.Getpid()}}}}}
	if got := check.Must(linksOpened(lanes, listen)); !slices.Equal(got, []int{0, 1}) {
		t.Errorf("got %v, want only the new socket, in the second lane", got)
	}
}

func TestNoise(t *testing.T) {
	for name, test := range map[string]struct {
		disturbed int // of seven samples
		want      []string
		warns     bool
	}{
		"a quiet run":               {0, []string{"7 samples, not counting 0 "}, false},
		"one sample is discarded":   {1, []string{"6 samples, not counting 1 "}, false},
		"too few samples are quiet": {2, []string{"7 samples, not counting 0 ", "steal time was above 1% in samples that were kept for: http1"}, true},
	} {
		t.Run(name, func(t *testing.T) {
			r := inventedReport()
			r.Rows = r.Rows[:1]
			for i := range test.disturbed {
				s := &r.Rows[0].Samples[i]
				s.Stolen, s.Results[controlName] = 0.05, measurement{CPU: 1000}
			}
			text := strings.Join(r.noise(), "\n")
			if wantLines(t, text, test.want...); strings.Contains(text, "warning") != test.warns {
				t.Errorf("want a warning: %t, got:\n%s", test.warns, text)
			}
		})
	}
}
