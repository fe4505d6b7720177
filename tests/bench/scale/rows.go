package main

import (
	"cmp"
	"slices"
)

// The most that a cost may grow when the mesh grows tenfold.
const (
	maxGrowthOfOne   = 2
	maxGrowthOfWhole = 20 // linear is 10, and sorting and cache misses add to that
	maxGrowthOfRoute = 15 // of a router's import
)

// A row is one operation. Only do is required, and only do is measured, until await succeeds.
type row struct {
	// name defaults to the text of do.
	name string
	// whole marks an operation that has to process the whole mesh or host, and so may grow linearly.
	whole bool
	// target is the entry of the summary that the row counts toward.
	target target

	// setup and cleanup run once, before the first operation and after the last.
	setup, cleanup step
	// prepare and undo run before and after each operation.
	prepare, undo step
	do            step
	// await checks an asynchronous effect. It is polled, and its own cost isn't counted.
	await step

	// sameOnConsul runs the row's steps on Consul too. Otherwise, onConsul has the steps that do the same job there, if any.
	sameOnConsul bool
	onConsul     *row

	group group
}

// A group is a table of the report. Groups run in the order of allRows.
type group struct {
	name, title string
	// offline rows need no mesh.
	offline bool
	// traffic makes the simulated hosts report calls. Until then they report none, which keeps the servers' alert scans cheap.
	traffic bool
	// lingers marks changes on the measured host, after which the agent may defer work.
	lingers bool
}

func allRows() []row {
	return slices.Concat(
		group{name: "import", title: "Importer", offline: true}.with(importRows()),
		group{name: "command", title: "meshctl"}.with(commandRows()),
		group{name: "route", title: "HTTP API"}.with(routeRows()),
		group{name: "kind", title: "HTTP API, for each kind of resource"}.with(kindRows()),
		group{name: "agent", title: "Changes on a host", lingers: true}.with(agentRows()),
		// The first read makes the agent follow the whole catalog, which the rows above shouldn't pay for.
		group{name: "consul", title: "Consul-compatible API"}.with(consulRows()),
		group{name: "dns", title: "DNS"}.with(dnsRows()),
		group{name: "traffic", title: "Commands and routes that read traffic", traffic: true}.with(trafficRows()),
		// A restore starts a new generation, and all hosts resync.
		group{name: "restore", title: "Restore", traffic: true}.with(restoreRows()),
	)
}

func (g group) with(rows []row) []row {
	for i := range rows {
		r := &rows[i]
		r.group, r.name = g, cmp.Or(r.name, r.do.String())
	}

	return rows
}

// id is the text that -only matches.
func (r row) id() string { return r.group.name + ": " + r.name }

func (r row) maxGrowth() float64 {
	switch {
	case r.target == routerImport:
		return maxGrowthOfRoute
	case r.whole:
		return maxGrowthOfWhole
	default:
		return maxGrowthOfOne
	}
}

// repeats reports whether do can run many times in a row.
func (r row) repeats() bool { return r.prepare == nil && r.await == nil && r.undo == nil }

// forConsul returns the row that does the same job on Consul.
func (r row) forConsul() (row, bool) {
	if r.onConsul == nil {
		return r, r.sameOnConsul
	}

	other := *r.onConsul
	other.group = r.group

	return other, true
}
