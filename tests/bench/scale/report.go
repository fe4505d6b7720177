package main

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
)

// A target is an entry of the summary, to which rows can be assigned.
type target int

const (
	noTarget target = iota
	heartbeat
	healthChange
	registration
	containerStart
	consulRead
	routerImport
)

// A goal limits the ratio between two subjects for some rows.
type goal struct {
	what    string
	applies func(*result) bool
	// The ratio is the large mesh's cost, divided by the baseline's.
	baseline subject
	limit    float64
}

func goals() []goal {
	of := func(t target) func(*result) bool { return func(r *result) bool { return r.target == t } }

	return []goal{
		{"Any operation on one resource, at 10× the size", func(r *result) bool { return !r.whole }, usual, maxGrowthOfOne},
		{"Any operation on the whole mesh, at 10× the size", func(r *result) bool { return r.whole }, usual, maxGrowthOfWhole},
		{"Heartbeat, next to 500 services", of(heartbeat), largeConsul, 0.5},
		{"Health change, next to 500 services", of(healthChange), largeConsul, 0.5},
		{"Registration, next to 500 services", of(registration), largeRelease, 0.1},
		{"Container start, next to 500 services", of(containerStart), largeRelease, 0.1},
		{"Consul API reads and DNS, at 10×", of(consulRead), largeConsul, 1},
		{"Import of a router with 400 routes, to one with 40", of(routerImport), usual, maxGrowthOfRoute},
	}
}

// line returns the goal's row of the summary, which shows the worst of its rows.
func (g goal) line(results []*result) []string {
	unit := map[subject]string{usual: "×", largeConsul: "× Consul", largeRelease: "× the release"}[g.baseline]
	limit := fmt.Sprintf("≤ %g %s", g.limit, unit)

	var worst *result
	var worstRatio float64
	var met, unknown, all int
	for _, r := range results {
		if !g.applies(r) {
			continue
		}
		all++

		ratio := r.ratio(large, g.baseline)
		switch {
		case r.errs[large] != nil:
		case ratio.N == 0, r.timedOut(g.baseline) && ratio.Median > g.limit:
			unknown++
		case ratio.Median <= g.limit:
			met++
		}
		if ratio.N > 0 && ratio.Median > worstRatio {
			worst, worstRatio = r, ratio.Median
		}
	}

	verdict := "met"
	switch {
	case met+unknown < all:
		verdict = "MISSED"
	case all == 0 || unknown > 0:
		verdict = "not measured"
	}
	if worst == nil {
		return []string{g.what, limit, figure.Missing, figure.Missing, verdict, figure.Missing}
	}

	return []string{g.what, limit, worst.ratioText(g.baseline), fmt.Sprintf("%d of %d", met, all), verdict, worst.id()}
}

func (b *bench) report(out io.Writer, results []*result, idle []idleCost, took time.Duration) error {
	lines := []string{
		fmt.Sprintf("%d rows in %.0f s, on %s. Programs: %s", len(results), took.Seconds(), harness.CPUs(), b.bin),
		"Figures are milliseconds of CPU time per operation, for all processes together: the median round, without background work.",
		"Ratios compare the rounds pairwise. Consul is one process that is both server and agent, without ACLs or TLS.",
	}

	var tables []harness.Table
	for _, r := range results {
		if len(tables) == 0 || tables[len(tables)-1].Title != r.group.title {
			tables = append(tables, harness.Table{Title: r.group.title, Columns: b.columns()})
		}
		table := &tables[len(tables)-1]
		table.Rows = append(table.Rows, b.line(r))
	}

	summary := harness.Table{
		Title: "Targets", Intro: "Only growth affects the exit code.",
		Columns: []string{"operation", "target", "worst", "rows that meet it", "verdict", "worst row"},
	}
	for _, g := range goals() {
		summary.Rows = append(summary.Rows, g.line(results))
	}

	return harness.WriteText(out, lines, append(tables, b.idleTable(idle), summary))
}

func (b *bench) columns() []string {
	columns := []string{"1×", "10×", "growth", "limit", "verdict", "rounds", "client", "server", "agent", "proxy"}
	if b.worlds[largeConsul] != nil {
		columns = append(columns, "Consul 1×", "Consul 10×", "÷ Consul")
	}
	if b.worlds[largeRelease] != nil {
		columns = append(columns, "release 10×", "÷ release")
	}

	return append(columns, "operation (processes and ratios at 10×)")
}

func (b *bench) line(r *result) []string {
	verdict := "ok"
	switch {
	case r.timedOut(usual) || r.timedOut(large):
		verdict = "TOO SLOW"
	case errors.Join(r.errs[:largeRelease]...) != nil:
		verdict = "ERROR"
	case r.failure() != nil:
		verdict = "GROWS"
	}

	line := []string{r.figure(usual), r.figure(large), r.ratioText(usual), fmt.Sprint(r.maxGrowth()), verdict, strconv.Itoa(r.growth().N)}

	line = append(line, r.parts()...)

	if b.worlds[largeConsul] != nil {
		line = append(line, r.figure(usualConsul), r.figure(largeConsul), r.ratioText(largeConsul))
	}
	if b.worlds[largeRelease] != nil {
		line = append(line, r.figure(largeRelease), r.ratioText(largeRelease))
	}

	return append(line, r.name)
}

func (b *bench) idleTable(idle []idleCost) harness.Table {
	table := harness.Table{
		Title: "Background work, in % of one core", Columns: []string{"before"},
		Intro: "For meshd, the figures are for the server, the agent and the proxy.",
	}
	for _, world := range b.worlds {
		if world != nil {
			table.Columns = append(table.Columns, world.Name)
		}
	}

	for _, before := range idle {
		line := []string{before.group}
		for s, world := range b.worlds {
			percent := func(r role) float64 { return 100 * before.costs[s][r].Seconds() }
			switch {
			case world == nil:
			case world.Consul:
				line = append(line, fmt.Sprintf("%.1f", percent(roleServer)))
			default:
				line = append(line, fmt.Sprintf("%.1f, %.1f, %.1f", percent(roleServer), percent(roleAgent), percent(roleProxy)))
			}
		}
		table.Rows = append(table.Rows, line)
	}

	return table
}

// parts returns each role's cost at the large size.
func (r *result) parts() []string {
	parts := slices.Repeat([]string{figure.Missing}, int(roleCount))
	if len(r.samples[large]) > 0 {
		for i, used := range medianCost(r.samples[large]) {
			if used > 0 {
				parts[i] = number(used.Seconds() * 1000)
			}
		}
	}

	return parts
}

// figure returns a subject's median cost, which is a lower bound if it exceeded the time limit.
func (r *result) figure(s subject) string {
	switch {
	case len(r.samples[s]) == 0:
		return figure.Missing
	case r.timedOut(s):
		return "> " + number(slices.Max(r.totals(s)))
	default:
		return number(figure.Of(r.totals(s)).Median)
	}
}

// ratioText compares the large mesh with a baseline.
func (r *result) ratioText(baseline subject) string {
	switch ratio := r.ratio(large, baseline); {
	case ratio.N == 0, r.timedOut(large) && r.timedOut(baseline):
		return figure.Missing
	case r.timedOut(large):
		return "> " + number(ratio.Median)
	case r.timedOut(baseline):
		return "< " + number(ratio.Median)
	default:
		return number(ratio.Median)
	}
}

// number rounds to at least two significant digits, down to 0.01.
func number(value float64) string {
	switch {
	case value >= 100:
		return fmt.Sprintf("%.0f", value)
	case value >= 3:
		return fmt.Sprintf("%.1f", value)
	case value >= 0.1:
		return fmt.Sprintf("%.2f", value)
	default:
		return fmt.Sprintf("%.3f", value)
	}
}
