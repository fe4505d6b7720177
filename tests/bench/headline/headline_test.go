package headline_test

import (
	"flag"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/bench/headline"
	"github.com/meshd/meshd/tests/testutil/check"
)

var update = flag.Bool("update", false, "rewrite the README's Performance section and its chart")

const root = "../../../"

func read(path string) string { return string(check.Must(os.ReadFile(root + path))) }

func published() headline.Pages {
	return headline.Pages{
		Proxy:  read("docs/benchmarks.md"),
		Load:   read("docs/benchmarks-load.md"),
		Server: read("docs/benchmarks-server.md"),
	}
}

func TestREADME(t *testing.T) {
	const heading, next, maxWords = "\n## Performance\n\n", "\n## ", 200

	want, err := headline.Summarize(published())
	check.NoError(t, err)
	if words := len(strings.Fields(want.Section)); words > maxWords {
		t.Errorf("the section has %d words, want at most %d; group related losses in kinds.go", words, maxWords)
	}

	before, rest, _ := strings.Cut(read("README.md"), heading)
	section, after, ok := strings.Cut(rest, next)
	if !ok {
		t.Fatal("README.md must have a Performance section, followed by another section")
	}

	if *update {
		check.NoError(t, os.WriteFile(root+"README.md", []byte(before+heading+want.Section+next+after), 0o644))
		check.NoError(t, os.WriteFile(root+headline.ChartPath, []byte(want.Chart), 0o644))
		return
	}

	got := headline.Summary{Section: section, Chart: read(headline.ChartPath)}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("README.md is out of date; run go test ./tests/bench/headline -update (-want +got):\n%s", diff)
	}
}

// sectionWith generates the section from the published pages and extra tables, whose rows take precedence.
func sectionWith(t *testing.T, tables string) string {
	t.Helper()

	pages := published()
	pages.Proxy = tables + "\n" + pages.Proxy
	summary, err := headline.Summarize(pages)
	check.NoError(t, err)

	return summary.Section
}

func wantText(t *testing.T, section, want string) {
	t.Helper()

	if !strings.Contains(section, want) {
		t.Errorf("no %q in:\n%s", want, section)
	}
}

func TestBestPeer(t *testing.T) {
	const table = "## HTTP and gRPC\n| traffic | ÷ base | ÷ Other | ÷ Rival-h2 |\n" +
		"| gRPC unary, 100 B | 9.0 (8.0 to 9.9) | 0.2 (0.1 to 0.3) | "

	for cell, want := range map[string]string{
		"0.8 (0.7 to 0.9)":     "20% less for gRPC (Rival)",
		"0.1 (0.1 to 0.1)":     "80% less for gRPC (Other)",
		"–":                    "80% less for gRPC (Other)",
		"**1.3 (1.2 to 1.5)**": "30% more for gRPC (Rival)",
		"0.9 (0.8 to 1.0)":     "tied for gRPC (Rival)",
		"1.1 (1.0 to 1.2)":     "tied for gRPC (Rival)",
		"inconclusive":         "inconclusive for gRPC",
	} {
		wantText(t, sectionWith(t, table+cell+" |"), want)
	}
}

func TestLatencyOfSlowerCopy(t *testing.T) {
	const table = "## Latency\n| traffic | figure | mesh-proxy | control |\n" +
		"| HTTP/1.1 at 1,000 requests/s | added median | 7.20 | 7.22 |"

	wantText(t, sectionWith(t, table), "add 7.22 ms")
}

func TestServers(t *testing.T) {
	for writes, verb := range map[string]string{
		"35 (31 to 40)": "beat",
		"15 (10 to 19)": "lose to",
		"35 (30 to 40)": "tie with",
		"15 (10 to 20)": "tie with",
	} {
		pages := published()
		pages.Server = "## Writes\n| clients | store | writes/s | CPU µs per write |\n" +
			"| 16 | meshd | " + writes + " | 15 (14 to 16) |\n| 16 | etcd | 25 (20 to 30) | 10 (9 to 11) |\n" +
			"| 16 | bare hashicorp/raft | 100 (90 to 110) | 5 (4 to 6) |\n"

		summary, err := headline.Summarize(pages)
		check.NoError(t, err)
		wantText(t, summary.Section, verb+" etcd on writes, with 50% more CPU time")
		wantText(t, summary.Section, "reach "+writes[:2]+"% of the bare Raft library's rate")
	}
}

func TestIncompletePages(t *testing.T) {
	const novel = "\n## Novel\n| traffic | mesh-proxy | Envoy |\n| DNS | 2 | 1 |\n"

	for name, damage := range map[string]func(*headline.Pages){
		"missing table":       func(p *headline.Pages) { p.Server = "" },
		"missing column":      func(p *headline.Pages) { p.Load = strings.ReplaceAll(p.Load, "uncaptured", "other") },
		"missing control":     func(p *headline.Pages) { p.Proxy = strings.ReplaceAll(p.Proxy, "control", "base") },
		"missing interval":    func(p *headline.Pages) { p.Proxy = strings.ReplaceAll(p.Proxy, " to ", " ") },
		"unknown proxy table": func(p *headline.Pages) { p.Proxy += novel },
		"unknown load table":  func(p *headline.Pages) { p.Load += novel },
	} {
		pages := published()
		damage(&pages)
		if _, err := headline.Summarize(pages); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}

// The generator knows neither the workload "novel" nor the peers "Rival" and "Other".
func TestLosses(t *testing.T) {
	const (
		even    = "1.0 (0.9 to 1.1)"
		double  = "**2.0 (1.8 to 2.2)**"
		cpu     = "\n| traffic | ÷ control | ÷ base | ÷ Rival | ÷ Other |\n| novel | "
		lostCPU = cpu + even + " | – | " + double
		latency = "## Latency\n| traffic | figure | direct | mesh-proxy | control | Rival |\n| novel | "
		memory  = "## Memory\n| proxy | novel |\n| mesh-proxy | 8 MiB |\n| Rival | 4 MiB |\n| control | "
	)

	for _, test := range []struct{ name, table, want string }{
		{"HTTP", "## HTTP and gRPC" + lostCPU, "- novel: CPU 2.0× (Rival)"},
		{"TCP", "## TCP" + lostCPU, "- novel: CPU 2.0× (Rival)"},
		{"gateway", "## Ingress gateway" + lostCPU, "- Ingress gateway, novel: CPU 2.0× (Rival)"},
		{"best peer", "## TCP" + lostCPU + " | 3.0 (2.9 to 3.1)", "- novel: CPU 3.0× (Other)"},
		{"small loss", "## TCP" + cpu + even + " | – | 1.03 (1.02 to 1.04)", "- novel: CPU 1.03× (Rival)"},
		{"earlier release", "## TCP" + cpu + even + " | " + double, ""},
		{"CPU contradicted", "## TCP" + cpu + double + " | – | inconclusive | inconclusive", "Inconclusive: novel"},
		{"latency ratio", latency + "ratio of p99 | – | – | " + even + " | " + double, "- novel: latency 2.0× (Rival)"},
		{"latency ratio contradicted", latency + "ratio of p99 | – | – | " + double + " | inconclusive", "Inconclusive: novel"},
		{"lower throughput ratio", latency + "ratio of GB/s | – | – | " + even + " | 0.5 (0.4 to 0.6)", "- novel: GB/s 0.50× (Rival)"},
		{"higher throughput ratio", latency + "ratio of GB/s | – | – | " + even + " | " + double, ""},
		{"bursts", "## Bursts and resets" + lostCPU, "- novel: CPU 2.0× (Rival)"},
		{"warm-up", "## Warm-up" + lostCPU, "- novel: CPU 2.0× (Rival)"},
		{"latency", latency + "p90 | 1 | 9 | 8 | 3", "- novel: latency 3.0× (Rival)"},
		{"latency contradicted", latency + "p99 | 0 | 2.35 | 0.62 | 1.81", ""},
		{"latency within the control's error", latency + "p99 | 0 | 9 | 4 | 3", ""},
		{"interval takes precedence", latency + "median | 1 | 9 | 9 | 3 |\n| novel | ratio of medians | – | – | " + even + " | " + even, ""},
		{"two metrics", "## TCP" + lostCPU + " |\n" + latency + "p90 | 1 | 9 | 8 | 3", "- novel: CPU 2.0×, latency 3.0× (Rival)"},
		{"lower throughput", latency + "GB/s | 9 | 1 | 1 | 2", "- novel: GB/s 1 vs. 2 (Rival)"},
		{"higher throughput", latency + "GB/s | 9 | 2 | 2 | 1", ""},
		{"memory", memory + "8 MiB", "- Memory of idle proxies: novel 2.0× (Rival)"},
		{"memory contradicted", memory + "4 MiB", ""},
	} {
		t.Run(test.name, func(t *testing.T) {
			rows := regexp.MustCompile(`Inconclusive: novel|- .*novel.*`).FindAllString(sectionWith(t, test.table+" |"), -1)
			if got := strings.Join(rows, "\n"); got != test.want {
				t.Errorf("got %q, want %q", got, test.want)
			}
		})
	}
}

// A kind of workload shows its worst losses, so these are far larger than any published one.
func TestKinds(t *testing.T) {
	const (
		failure = "## Slow and failing instances\n| failure | proxy | success rate | p99, ms |\n" +
			"| novel | mesh-proxy | 1 % | 900 |\n| novel | round-robin | 100 % | 1 |\n| novel | Rival | 99 % | 10 |"
		idle = "## Idle sessions\n| proxy | share of a core | memory | p99 with |\n" +
			"| mesh-proxy | 90% | 80 MiB | 70 ms |\n| Rival | 0% | 1 MiB | 1 ms |"
		overload = "## Overload\n| bottleneck | proxy | capacity | goodput | recovery |\n" +
			"| novel | mesh-proxy | 9/s | 1/s | over 20 s |\n| novel | control | 9/s | 1/s | over 20 s |\n" +
			"| novel | Rival | 9/s | 90/s | 0 s |"
		cold = "## TCP\n| traffic | ÷ Rival | ÷ Other |\n" +
			"| novel, cold | 90 (89 to 91) | – |\n| very first novel | – | 80 (79 to 81) |"
	)

	for table, want := range map[string]string{
		failure:  "- Slow or failing instances: success rate 1% vs. 99%, latency 90.0× (Rival)",
		idle:     "- Thousands of idle TCP sessions: CPU 90% vs. 0%, memory 80.0×, latency 70.0× (Rival)",
		overload: "- Overload: goodput 1/s vs. 90/s, recovery over 20 s vs. 0 s (Rival)",
		cold:     "- Cold TCP connections and first bursts: CPU 90.0× (Rival)",
	} {
		wantText(t, sectionWith(t, table), want)
	}
}
