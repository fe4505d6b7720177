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

func published() headline.Sections { return headline.Split(read("docs/benchmarks.md")) }

func TestREADME(t *testing.T) {
	const heading, next, maxWords = "\n## Performance\n\n", "\n## ", 230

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

// sectionWith generates the section from the published page and extra tables, whose rows take precedence.
func sectionWith(t *testing.T, tables string) string {
	t.Helper()

	sections := published()
	sections.Proxy = tables + "\n" + sections.Proxy
	summary, err := headline.Summarize(sections)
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
	const table = "### HTTP and gRPC\n| traffic | ÷ Other | ÷ Rival-h2 |\n" +
		"| gRPC unary, 100 B | 0.2 (0.1 to 0.3) | "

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

func TestBuilds(t *testing.T) {
	build := regexp.MustCompile(`\S+, go1`)
	measured := func(section, version string) string { return build.ReplaceAllString(section, version+", go1") }

	for _, test := range []struct{ load, server, note, want string }{
		{"v9", "v9", "", "measured `v9` on"},
		{"v8", "v9", "", "measured 2 different builds on"},
		{"v8", "v8-dirty", "", "measured 3 different builds, including uncommitted changes, on"},
		{"v9", "v9", "This table was measured separately, on 2030-01-31: meshd version v10, go1.27.", "measured 2 different builds on"},
	} {
		old := published()
		summary, err := headline.Summarize(headline.Sections{
			Proxy: measured(old.Proxy, "v9"), Load: measured(old.Load, test.load), Server: measured(old.Server, test.server) + test.note,
		})
		check.NoError(t, err)
		wantText(t, summary.Section, test.want)
	}
}

func TestServers(t *testing.T) {
	for writes, verb := range map[string]string{
		"35 (31 to 40)": "beat",
		"15 (10 to 19)": "lose to",
		"35 (30 to 40)": "tie with",
		"15 (10 to 20)": "tie with",
	} {
		sections := published()
		sections.Server = "### Writes\n| clients | store | writes/s | CPU µs per write |\n" +
			"| 16 | meshd | " + writes + " | 15 (14 to 16) |\n| 16 | etcd | 25 (20 to 30) | 10 (9 to 11) |\n" +
			"| 16 | bare hashicorp/raft | 100 (90 to 110) | 5 (4 to 6) |\n" +
			"| 3 | meshd | 5 (4 to 6) |\n| 3 | etcd | 8 (7 to 9) |\n" + sections.Server

		summary, err := headline.Summarize(sections)
		check.NoError(t, err)
		wantText(t, summary.Section, "With 16 clients, the servers "+verb+" etcd on writes, with 50% more CPU time")
		wantText(t, summary.Section, "With three, they lose to etcd.")
		wantText(t, summary.Section, "reach "+writes[:2]+"% of the bare Raft library's rate")
	}
}

func TestIncompletePage(t *testing.T) {
	const novel = "\n### Novel\n| traffic | mesh-proxy | Envoy |\n| DNS | 2 | 1 |\n"

	for name, damage := range map[string]func(*headline.Sections){
		"missing table":       func(p *headline.Sections) { p.Server = "" },
		"missing column":      func(p *headline.Sections) { p.Load = strings.ReplaceAll(p.Load, "uncaptured", "other") },
		"missing build":       func(p *headline.Sections) { p.Load = strings.ReplaceAll(p.Load, ", go1", "") },
		"missing CPU limit":   func(p *headline.Sections) { p.Load = strings.ReplaceAll(p.Load, "limited to", "") },
		"missing interval":    func(p *headline.Sections) { p.Proxy = strings.ReplaceAll(p.Proxy, " to ", " ") },
		"unknown proxy table": func(p *headline.Sections) { p.Proxy += novel },
		"unknown load table":  func(p *headline.Sections) { p.Load += novel },
	} {
		sections := published()
		damage(&sections)
		if _, err := headline.Summarize(sections); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}

// The generator knows neither the workload "novel" nor the peers "Rival" and "Other".
func TestLosses(t *testing.T) {
	const (
		even    = "1.0 (0.9 to 1.1)"
		double  = "**2.0 (1.8 to 2.2)**"
		cpu     = "\n| traffic | ÷ Rival | ÷ Other |\n| novel | "
		lostCPU = cpu + double
		latency = "### Latency\n| traffic | figure | mesh-proxy | ÷ Rival |\n| novel | "
		memory  = "### Memory\n| proxy | novel |\n| mesh-proxy | 8 MiB |\n| Rival | "
	)

	for _, test := range []struct{ name, table, want string }{
		{"HTTP", "### HTTP and gRPC" + lostCPU, "- novel: CPU 2.0× (Rival)"},
		{"TCP", "### TCP" + lostCPU, "- novel: CPU 2.0× (Rival)"},
		{"gateway", "### Ingress gateway" + lostCPU, "- Ingress gateway, novel: CPU 2.0× (Rival)"},
		{"best peer", "### TCP" + lostCPU + " | 3.0 (2.9 to 3.1)", "- novel: CPU 3.0× (Other)"},
		{"small loss", "### TCP" + cpu + "1.03 (1.02 to 1.04)", "- novel: CPU 1.03× (Rival)"},
		{"tie", "### TCP" + cpu + even, ""},
		{"inconclusive CPU", "### TCP" + cpu + "inconclusive | inconclusive", "Inconclusive: CPU of novel"},
		{"latency", latency + "p99 | 1 | " + double, "- novel: latency 2.0× (Rival)"},
		{"added latency", latency + "added median | 1 | " + double, ""},
		{"inconclusive tail", latency + "median | 1 | " + even + " |\n| novel | p99 | 1 | inconclusive", "Inconclusive: p99 of novel"},
		{"lower throughput", latency + "GB/s | 1 | 0.5 (0.4 to 0.6)", "- novel: GB/s 0.50× (Rival)"},
		{"higher throughput", latency + "GB/s | 1 | " + double, ""},
		{"bursts", "### Bursts and resets" + lostCPU, "- novel: CPU 2.0× (Rival)"},
		{"warm-up", "### Warm-up" + lostCPU, "- novel: CPU 2.0× (Rival)"},
		{"two metrics", "### TCP" + lostCPU + " |\n" + latency + "p90 | 1 | 3.0 (2.9 to 3.1)", "- novel: CPU 2.0×, latency 3.0× (Rival)"},
		{"more memory", memory + "4 MiB", "- Memory of idle proxies: novel 2.0× (Rival)"},
		{"less memory", memory + "9 MiB", ""},
	} {
		t.Run(test.name, func(t *testing.T) {
			rows := regexp.MustCompile(`Inconclusive: \w+ of novel|- .*novel.*`).FindAllString(sectionWith(t, test.table+" |"), -1)
			if got := strings.Join(rows, "\n"); got != test.want {
				t.Errorf("got %q, want %q", got, test.want)
			}
		})
	}
}

// A kind of workload shows its worst losses, so these are far larger than any published one.
func TestKinds(t *testing.T) {
	const (
		failure = "### Slow and failing instances\n| failure | proxy | success rate | p99, ms |\n" +
			"| novel | mesh-proxy | 1 % | 900 |\n| novel | Rival | 99 % | 10 |"
		idle = "### Idle sessions\n| proxy | share of a core | memory | p99 with |\n" +
			"| mesh-proxy | 90% | 80 MiB | 70 ms |\n| Rival | 0% | 1 MiB | 1 ms |"
		overload = "limited to 7% of a core\n### Overload\n| bottleneck | proxy | capacity | goodput | recovery |\n" +
			"| novel | mesh-proxy | 9/s | 1/s | over 900 s |\n| novel | Rival | 9/s | 90/s | 0 s |"
		cold = "### TCP\n| traffic | ÷ Rival | ÷ Other |\n" +
			"| novel, cold | 90 (89 to 91) | – |\n| very first novel | – | 80 (79 to 81) |"
	)

	for table, want := range map[string]string{
		failure:  "- Slow or failing instances: success rate 1% vs. 99%, latency 90.0× (Rival)",
		idle:     "- Thousands of idle TCP sessions: CPU 90% vs. 0%, memory 80.0×, latency 70.0× (Rival)",
		overload: "- Overload, on at most 7% of a core: goodput 1/s vs. 90/s, recovery over 900 s vs. 0 s (Rival)",
		cold:     "- Cold TCP connections and first bursts: CPU 90.0× (Rival)",
	} {
		wantText(t, sectionWith(t, table), want)
	}
}

// A peer's zero must not make all losses equally bad, nor outrank a larger loss.
func TestWorstLossAgainstZero(t *testing.T) {
	const table = "limited to 5% of a core\n### Overload\n| bottleneck | proxy | capacity | goodput | recovery |\n" +
		"| first | mesh-proxy | 9/s | 9/s | 400 s |\n| first | Rival | 9/s | 9/s | 0 s |\n"

	for rows, want := range map[string]string{
		"| second | mesh-proxy | 9/s | 9/s | 1100 s |\n| second | Other | 9/s | 9/s | 0 s |": "recovery 1100 s vs. 0 s (Other)",
		"| second | mesh-proxy | 9/s | 9/s | 9000 s |\n| second | Other | 9/s | 9/s | 1 s |": "recovery 9000.0× (Other)",
	} {
		wantText(t, sectionWith(t, table+rows), want)
	}
}
