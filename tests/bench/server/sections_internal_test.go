package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/testutil/check"
)

func requireText(t *testing.T, page string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		if !strings.Contains(page, text) {
			t.Errorf("the page lacks %q:\n%s", text, page)
		}
	}
}

// printed returns the tables that a terminal shows, as Markdown.
func printed(r *report) string { return harness.Section{Tables: r.sections()}.Markdown() }

func TestChangingMeshTables(t *testing.T) {
	r := &report{
		ChangeCosts: []changeCost{
			{Build: currentBuild, Change: unrelatedWrite, CPU: 2 * time.Millisecond, Written: 1000},
			{Build: baseBuild, Change: unrelatedWrite, CPU: 200 * time.Millisecond, Written: 500_000},
		},
		Latency: []latencyRound{
			{Build: currentBuild, P99: 2 * time.Millisecond},
			{Build: baseBuild, P99: time.Millisecond},
			{Build: currentBuild, ChangeRate: 10, P99: 3 * time.Millisecond, Memory: 40 << 20},
			{Build: baseBuild, ChangeRate: 10, P99: 9 * time.Millisecond, Memory: 90 << 20},
		},
		Sizing: []fleetUsage{
			{Hosts: 20, PeakMemory: 60 << 20, Quiet: usageRates{Cores: 0.03}, Changing: usageRates{BytesPerSecond: 2000}},
			{Hosts: 500, PeakMemory: 300 << 20, Quiet: usageRates{Cores: 0.02}, Changing: usageRates{BytesPerSecond: 50_000}},
		},
	}

	requireText(t, printed(r),
		"| unrelated write | CPU, ms | 2.0 (2.0 to 2.0) | 200.0 (200.0 to 200.0) | 0.010 ",
		"| unrelated write | written, KB | 1.0 (1.0 to 1.0) | 500.0 (500.0 to 500.0) | 0.002 ",
	)
	if strings.Contains(r.Page(), "| "+baseBuild) {
		t.Errorf("the page has the base:\n%s", r.Page())
	}
	requireText(t, r.Page(),
		"| 3.00 (3.00 to 3.00) | 1.50 (1.50 to 1.50) |",
		"of a server, MiB | 60 (measured) | 150 (interpolated) | 1050 (extrapolated) |",
		"B/s | 100 (measured) | 100 (interpolated) | 100 (extrapolated) |",
		"quiet, % of one core | 3.0 (measured) | – | – |", // a falling line is noise
		"private memory, MiB | 40 (extrapolated) |",
	)
}

func TestUpdateRewritesOnlyCompleteSections(t *testing.T) {
	const (
		top    = "## Servers\n\nMeasured long ago.\n\n### Writes\n\nold writes\n\n### Leader failover\n\n"
		bottom = "\n## Method\n"
	)
	path := filepath.Join(t.TempDir(), "page.md")
	original := top + "stale table\n" + bottom
	check.NoError(t, os.WriteFile(path, []byte(original), 0o600))

	r := &report{
		options:   options{update: path, only: []string{partFailover, partStop, partLatency}},
		Date:      "2030-01-02",
		Versions:  []string{"meshd version v9"},
		Completed: []string{partFailover, partLatency},
		Kills:     []recovery{{Name: meshName, Took: time.Second}},
		Latency:   []latencyRound{{Build: currentBuild}},
	}
	if r.updatePage() == nil {
		t.Error("an incomplete section wasn't reported")
	}
	page := string(check.Must(os.ReadFile(path)))
	requireText(t, page, top+"stale table\n\n### Latency during changes\n")

	r.Completed = append(r.Completed, partStop)
	check.NoError(t, r.updatePage())
	page = string(check.Must(os.ReadFile(path)))
	requireText(t, page, top, bottom, "| killed (SIGKILL) | meshd | 1 | 1000 |")
	if strings.Contains(page, "stale") || strings.Count(page, "on 2030-01-02: meshd version v9;") != 2 {
		t.Errorf("want two dated sections and no stale text:\n%s", page)
	}
}
