package main

import (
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
	r := &report{options: options{peers: columns()}, Memory: []memoryResult{{Name: meshName, Near: 5 << 20}}}
	costs := map[string]float64{directName: 0, baseName: 36, haproxyName: 60, haproxyH2Name: 40, envoyName: 20}
	for _, w := range rows() {
		result := &rowResult{row: w, Name: w.name, Counts: map[string]counts{meshName: {Syscalls: new(11.5), Busiest: new(1.2)}}}
		for _, drift := range []float64{0.5, 1, 2} {
			s := sample{Results: map[string]measurement{}}
			for _, c := range r.options.contenders(w.peers...) {
				cost, ok := costs[c.name]
				if !ok {
					cost = 30
				}
				latency := 100*time.Microsecond + time.Duration(cost)*200*time.Microsecond/30
				s.Results[c.name] = measurement{CPU: cost * drift, P50: latency.Seconds() * 1000, latencies: []time.Duration{latency}}
			}
			result.Samples = append(result.Samples, s)
		}
		if w.budget > 0 {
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
	page := string(inventedReport().page().Markdown())
	wantLines(t, page,
		"| traffic | mesh-proxy | system calls | ÷ control | ÷ base | ÷ HAProxy | ÷ HAProxy-h2 | ÷ Envoy | ÷ Envoy-h2 | ÷ nghttpx |\n",
		"| HTTP/1.1, 100 B | 30.0 µs | 11.5 | 1.000 (1.000 to 1.000) | 0.833 (0.833 to 0.833) | 0.500 (0.500 to 0.500) | 0.750 (0.750 to 0.750) | **1.500 (1.500 to 1.500)** | 1.000 (1.000 to 1.000) | – |\n",
		"| 2.4% (1.20×) | ",
		"too few samples for 95% confidence, so the intervals are the full range in: http1 (3), ",
		"| bulk transfer | 0.03 s/GB | ",
		"| HTTP/1.1 at 1,000 requests/s | added median | 0.00 | 0.20 | 0.20 | 0.24 | 0.40 | ",
		"| HTTP/1.1 at 1,000 requests/s | ratio of added medians | – | – | 1.000 (1.000 to 1.000) | 0.833 (0.833 to 0.833) | 0.500 (0.500 to 0.500) | ",
	)
	server := string(check.Must(os.ReadFile("../../docs/benchmarks-server.md")))
	readme, err := headline.Section(page, server)
	check.NoError(t, err)
	wantLines(t, readme,
		"| HTTP/1.1 request at full load | 30.0 µs | 25–25% less | **50–50% more** |\n",
		"| gRPC unary call at full load | 30.0 µs | 50–50% less | ",
		"50 instances | 30.0 µs | 25–25% less | tie |\n",
		"| Redis GET, 50 connections | 30.0 µs | 50–50% less | **50–50% more** |\n",
		"| Very first TCP connection to a service | 30.0 µs | ",
		"add 0.20 ms to the median latency",
		"| HTTP/1.1 request at full load | Envoy | CPU 1.5× |\n",
	)
}

// An update replaces the traffic tables, and the others keep their figures and their date.
func TestUpdateKeepsOtherTables(t *testing.T) {
	old := inventedReport()
	old.Date, old.Machine = "2020-01-01", "old machine"

	r := inventedReport()
	r.Date, r.Memory = "2021-01-01", nil
	r.Rows = slices.DeleteFunc(r.Rows, func(result *rowResult) bool { return !slices.Contains(trafficRows(), result.Name) })

	page := r.pageKeeping(string(old.page().Markdown()))
	wantLines(t, page, "Measured on 2021-01-01:", "| mesh-proxy | 5.0 MiB | ")
	dated := strings.Count(page, separateRun+"2020-01-01: old machine; ")
	if dated != 3 {
		t.Errorf("%d tables have the old date, want the gateway, features and memory:\n%s", dated, page)
	}
	if r.pageKeeping(page) != page {
		t.Error("a second update changed the kept tables")
	}

	published := check.Must(os.ReadFile("../../docs/benchmarks.md"))
	server := check.Must(os.ReadFile("../../docs/benchmarks-server.md"))
	_, err := headline.Section(r.pageKeeping(string(published)), string(server))
	check.NoError(t, err)
}

func TestTotalAbsorbsOverruns(t *testing.T) {
	const overrun = time.Second
	o := options{only: trafficRows(), total: 10 * time.Minute}

	var elapsed time.Duration
	for _, r := range rows() {
		if o.has(r.name) {
			elapsed += o.timeFor(r, elapsed) + overrun
		}
	}
	if elapsed != o.total+overrun {
		t.Errorf("the run takes %s, want %s and only the last row's overrun", elapsed, o.total)
	}
}

func TestNoise(t *testing.T) {
	for name, test := range map[string]struct {
		disturbed int // of three samples
		want      []string
		warns     bool
	}{
		"a quiet run":               {0, []string{"3 samples, not counting 0 "}, false},
		"one sample is discarded":   {1, []string{"2 samples, not counting 1 "}, false},
		"too few samples are quiet": {2, []string{"3 samples, not counting 0 ", "steal time was above 1% in most samples of: http1", "off by more than 2% in: http1"}, true},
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

// The rows that don't take turns need about four more minutes.
func TestFullRunFitsItsTime(t *testing.T) {
	var sum time.Duration
	for _, r := range rows() {
		sum += r.budget
	}
	if sum > 13*time.Minute {
		t.Errorf("the rows' budgets add up to %s, but the page promises about 16 minutes in all", sum)
	}
}
