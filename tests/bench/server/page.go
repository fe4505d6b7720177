package main

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/tests/bench/harness"
)

// page returns a section of docs/benchmarks.md with these tables. Controls and older releases are only printed.
func (r *report) page(tables []harness.Table) harness.Section {
	unpublished := []string{
		baseBuild, "none (control)", "send delay p99, ms", "subscribed topics per agent", "propagation to the first agent (p50, p99, max)",
	}
	for _, cost := range r.Fleets {
		if cost.Build == baseBuild {
			unpublished = append(unpublished, cost.title())
		}
	}
	for _, row := range fleetRows() {
		if row.detail {
			unpublished = append(unpublished, row.name)
		}
	}

	section := harness.Section{
		Title: "Servers",
		Intro: "`make bench-server` compares the servers with etcd and the bare Raft library, and measures what a mesh costs. " +
			"Servers and clients share one machine and one disk, and the hosts of large fleets are simulated.",
		Date:  r.Date,
		Facts: slices.DeleteFunc(r.head(), func(fact string) bool { return strings.HasPrefix(fact, baseBuild+": ") }),
	}
	for _, table := range tables {
		section.Tables = append(section.Tables, table.Without(unpublished...))
	}
	return section
}
