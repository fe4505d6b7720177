package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/tests/bench/harness"
)

// unpublished names the columns and rows that only the printed report has.
var unpublished = []string{
	controlName, "÷ " + controlName, baseName, "÷ " + baseName, roundRobinName,
	"samples", "system calls", "success before", "÷ capacity", "client delay", "with ÷ without", "÷ p99 of healthy instances", "ejections",
}

// pageSection is the report as a section of docs/benchmarks.md.
func (r *report) pageSection() harness.Section {
	out := harness.Section{
		Title: "Under load",
		Intro: "`make bench-load` measures overload, bursts, idle sessions, capture and the ingress gateway.",
		Date:  r.Date,
		Facts: slices.DeleteFunc(r.facts(), func(fact string) bool { return strings.HasPrefix(fact, baseName+": ") }),
	}
	if r.Suite != loadSuite {
		overview := r.chart()
		out.Title = "Proxy"
		out.Intro = "`make bench` compares mesh-proxy with other proxies, over two hops with mutual TLS.\n\n" +
			fmt.Sprintf("![%s](%s)", overview.AltText, chartFile)
		out.Images = map[string][]byte{chartFile: overview.SVG()}
	}
	if slices.ContainsFunc(r.Rows, func(result *rowResult) bool { return result.has(ztunnelName) }) {
		out.Facts = append(out.Facts, ztunnelNote)
	}

	published, _ := r.tables()
	for _, table := range published {
		out.Tables = append(out.Tables, table.Without(unpublished...))
	}
	return out
}
