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

var update = flag.Bool("update", false, "rewrite the README's Performance section")

const root = "../../../"

func read(path string) string { return string(check.Must(os.ReadFile(root + path))) }

func TestREADME(t *testing.T) {
	want, err := headline.Section(read("docs/benchmarks.md"), read("docs/benchmarks-server.md"))
	check.NoError(t, err)
	const heading, next = "\n## Performance\n\n", "\n## "
	before, rest, _ := strings.Cut(read("README.md"), heading)
	got, after, ok := strings.Cut(rest, next)
	if !ok {
		t.Fatal("README.md must have a Performance section, followed by another section")
	}
	if *update {
		check.NoError(t, os.WriteFile(root+"README.md", []byte(before+heading+want+next+after), 0o644))
	} else if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("README.md is out of date; run go test ./tests/bench/headline -update (-want +got):\n%s", diff)
	}
}

// Each row replaces every interval of the proxy page, and meshd's and etcd's write rates.
func TestVerdicts(t *testing.T) {
	intervals := regexp.MustCompile(`\([0-9.]+ to [0-9.]+\)`)
	for _, test := range []struct{ ratio, writes, cpu, store string }{
		{"(0.26 to 0.32)", "35 (31 to 40)", "| 68–74% less |", "so meshd is faster"},
		{"(1.18 to 1.54)", "15 (10 to 19)", "| **18–54% more** |", "so etcd is faster"},
		{"(0.67 to 1.10)", "29 (25 to 40)", "| tie |", "which is a tie"},
		{"(0.90 to 1.00)", "35 (30 to 40)", "| tie |", "which is a tie"},
		{"(1.00 to 1.20)", "15 (10 to 20)", "| tie |", "which is a tie"},
	} {
		server := serverPage(test.writes)
		got, err := headline.Section(intervals.ReplaceAllString(read("docs/benchmarks.md"), test.ratio), server)
		if err != nil || !strings.Contains(got, test.cpu) || !strings.Contains(got, test.store) {
			t.Errorf("%+v: error %v, section:\n%s", test, err, got)
		}
	}
}

func TestMissingResults(t *testing.T) {
	proxy, server := read("docs/benchmarks.md"), read("docs/benchmarks-server.md")
	for name, pages := range map[string][2]string{
		"table":    {proxy, ""},
		"column":   {strings.ReplaceAll(proxy, "Envoy", "other"), server},
		"control":  {strings.ReplaceAll(proxy, "control", "base"), server},
		"memory":   {proxy, strings.ReplaceAll(server, "private memory", "other")},
		"interval": {strings.ReplaceAll(proxy, " to ", " "), server},
	} {
		if _, err := headline.Section(pages[0], pages[1]); err == nil {
			t.Errorf("a missing %s was accepted", name)
		}
	}
}

func serverPage(writes string) string {
	return "\n## Writes\n| clients | store | writes/s | CPU µs per write |\n" +
		"| 16 | meshd | " + writes + " | 15 (14 to 16) |\n| 16 | etcd | 25 (20 to 30) | 10 (9 to 11) |\n" +
		"\n## Sizing\n| resource | 20 hosts |\n| per host: agent and proxy private memory, MiB | 64 (extrapolated) |\n"
}

// sectionWith generates the section from the published proxy page and extra tables, whose rows take precedence.
func sectionWith(t *testing.T, tables string) string {
	t.Helper()

	section, err := headline.Section(tables+"\n"+read("docs/benchmarks.md"), serverPage("25 (20 to 30)"))
	check.NoError(t, err)

	return section
}

func TestServerFigures(t *testing.T) {
	got := sectionWith(t, "")
	for _, want := range []string{"agent and proxy together use [64 MiB]", "50% more CPU per write"} {
		if !strings.Contains(got, want) {
			t.Errorf("no %q in:\n%s", want, got)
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
		failure = "## Slow and failing instances\n| failure | proxy | success rate | p99, ms |\n" +
			"| novel | mesh-proxy | 90 % | 40 |\n| novel | "
	)

	for _, test := range []struct{ name, table, want string }{
		{"HTTP", "## HTTP and gRPC" + lostCPU, "| novel | Rival | CPU 2.0× |"},
		{"TCP", "## TCP" + lostCPU, "| novel | Rival | CPU 2.0× |"},
		{"gateway", "## Ingress gateway" + lostCPU, "| Ingress gateway, novel | Rival | CPU 2.0× |"},
		{"best peer", "## TCP" + lostCPU + " | 3.0 (2.9 to 3.1)", "| novel | Other | CPU 3.0× |"},
		{"small loss", "## TCP" + cpu + even + " | – | 1.03 (1.02 to 1.04)", "| novel | Rival | CPU 1.03× |"},
		{"earlier release", "## TCP" + cpu + even + " | " + double, ""},
		{"CPU contradicted", "## TCP" + cpu + double + " | – | inconclusive | inconclusive", "- novel (CPU)"},
		{"latency ratio", latency + "ratio of p99 | – | – | " + even + " | " + double, "| novel | Rival | p99 2.0× |"},
		{"latency ratio contradicted", latency + "ratio of p99 | – | – | " + double + " | inconclusive", "- novel (p99)"},
		{"lower throughput ratio", latency + "ratio of GB/s | – | – | " + even + " | 0.5 (0.4 to 0.6)", "| novel | Rival | GB/s 0.50× |"},
		{"higher throughput ratio", latency + "ratio of GB/s | – | – | " + even + " | " + double, ""},
		{"warm-up", "## Warm-up" + lostCPU, "| novel | Rival | CPU 2.0× |"},
		{"latency", latency + "p90 | 1 | 9 | 8 | 3", "| novel | Rival | p90 3.0× |"},
		{"latency contradicted", latency + "p99 | 0 | 2.35 | 0.62 | 1.81", ""},
		{"latency within the control's error", latency + "p99 | 0 | 9 | 4 | 3", ""},
		{"interval takes precedence", latency + "median | 1 | 9 | 9 | 3 |\n| novel | ratio of medians | – | – | " + even + " | " + even, ""},
		{"two metrics", "## TCP" + lostCPU + " |\n" + latency + "p90 | 1 | 9 | 8 | 3", "| novel | Rival | CPU 2.0×, p90 3.0× |"},
		{"lower throughput", latency + "GB/s | 9 | 1 | 1 | 2", "| novel | Rival | GB/s 1 vs. 2 |"},
		{"higher throughput", latency + "GB/s | 9 | 2 | 2 | 1", ""},
		{"memory", memory + "8 MiB", "| idle memory | Rival | novel 2.0× |"},
		{"memory contradicted", memory + "4 MiB", ""},
		{"failure", failure + "Rival | 99 % | 20", "| instances: novel | Rival | success rate 90% vs. 99%, p99 2.0× |"},
		{"our other balancer", failure + "round-robin | 99 % | 20", ""},
	} {
		t.Run(test.name, func(t *testing.T) {
			rows := regexp.MustCompile(`.*novel.*`).FindAllString(sectionWith(t, test.table+" |"), -1)
			if got := strings.Join(rows, "\n"); got != test.want {
				t.Errorf("got %q, want %q", got, test.want)
			}
		})
	}
}

func TestControl(t *testing.T) {
	const (
		cpu = "## TCP\n| traffic | mesh-proxy | ÷ HAProxy | ÷ Envoy |\n" +
			"| bulk transfer | 2 s/GB | "
		latency = "## Latency\n| traffic | figure | mesh-proxy | HAProxy | control |\n" +
			"| HTTP/1.1 at 1,000 requests/s | added median | 0.20 | 0.40 | 0.22 |\n" +
			"| HTTP/1.1 at 1,000 requests/s | ratio of added medians | – | "
	)

	for _, test := range []struct{ name, table, want string }{
		{"agrees", cpu + "0.85 (0.80 to 0.90) | 1.15 (1.10 to 1.20)", "| 2 s/GB | 10–20% less | **10–20% more** |"},
		{"disagrees", cpu + "inconclusive | inconclusive", "| 2 s/GB | inconclusive | inconclusive |"},
		{"agrees on latency", latency + "0.5 (0.4 to 0.6)", "add 0.22 ms to the median latency (HAProxy: 0.40 ms).\n"},
		{"contradicts latency", latency + "inconclusive", "add 0.22 ms to the median latency.\n"},
	} {
		t.Run(test.name, func(t *testing.T) {
			if got := sectionWith(t, test.table+" |"); !strings.Contains(got, test.want) {
				t.Errorf("no %q in:\n%s", test.want, got)
			}
		})
	}
}

func TestUnknownTable(t *testing.T) {
	proxy := read("docs/benchmarks.md") + "\n## Novel\n| traffic | mesh-proxy | Envoy |\n| DNS | 2 | 1 |\n"
	if _, err := headline.Section(proxy, read("docs/benchmarks-server.md")); err == nil {
		t.Error("a table was skipped, although it could contain a loss")
	}
}
