package main

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
)

// sizingRow is a figure that depends on the number of hosts.
type sizingRow struct {
	name  string
	value func(fleetUsage) float64
	// perHost divides the figure by the number of hosts.
	perHost bool
}

func sizingRows() []sizingRow {
	return []sizingRow{
		{name: "CPU of all servers, quiet, % of one core", value: func(u fleetUsage) float64 { return 100 * u.Quiet.Cores }},
		{name: "CPU of all servers, changing, % of one core", value: func(u fleetUsage) float64 { return 100 * u.Changing.Cores }},
		{name: "peak resident memory of a server, MiB", value: func(u fleetUsage) float64 { return mebibytes(u.PeakMemory) }},
		{name: "network, all agents, quiet, KB/s", value: func(u fleetUsage) float64 { return u.Quiet.BytesPerSecond / 1e3 }},
		{name: "network, all agents, changing, KB/s", value: func(u fleetUsage) float64 { return u.Changing.BytesPerSecond / 1e3 }},
		{name: "per host: network, changing, B/s", value: func(u fleetUsage) float64 { return u.Changing.BytesPerSecond }, perHost: true},
	}
}

// cell returns the figure for a number of hosts, and how it was obtained. The measurements are sorted by size.
func (row sizingRow) cell(measurements []fleetUsage, hosts int) string {
	format := func(value float64, source string) string {
		if row.perHost {
			value /= float64(hosts)
		}
		return sizingCell(value, source)
	}

	for _, usage := range measurements {
		if usage.Hosts == hosts {
			return format(row.value(usage), "measured")
		}
	}

	// The two sizes that are furthest apart give the slope with the least noise.
	smallest, largest := measurements[0], measurements[len(measurements)-1]
	growth := row.value(largest) - row.value(smallest)
	if growth <= 0 || hosts < smallest.Hosts {
		return figure.Missing
	}

	slope := growth / float64(largest.Hosts-smallest.Hosts)
	value := row.value(smallest) + slope*float64(hosts-smallest.Hosts)
	if hosts < largest.Hosts {
		return format(value, "interpolated")
	}
	return format(value, "extrapolated")
}

func sizingCell(value float64, source string) string {
	if value < 10 {
		return fmt.Sprintf("%.1f (%s)", value, source)
	}
	return fmt.Sprintf("%.0f (%s)", value, source)
}

func (r *report) sizingTable() harness.Table {
	table := harness.Table{Title: "Sizing", Intro: r.sizingMethod(), Columns: []string{"resource"}}
	if len(r.Sizing) == 0 {
		return table
	}

	sizes := []int{20, 200, 2000}
	for _, hosts := range sizes {
		table.Columns = append(table.Columns, fmt.Sprintf("%d hosts", hosts))
	}

	for _, row := range sizingRows() {
		cells := []string{row.name}
		for _, hosts := range sizes {
			cells = append(cells, row.cell(r.Sizing, hosts))
		}
		table.Rows = append(table.Rows, cells)
	}

	addHostRow := func(name string, rounds []float64) {
		cell := figure.Missing
		if len(rounds) > 0 {
			cell = sizingCell(figure.Of(rounds).Median, "extrapolated")
		}
		table.Rows = append(table.Rows, []string{name, cell, cell, cell})
	}
	host := r.latencySeries(currentBuild, true)
	addHostRow(fmt.Sprintf("per host: agent and proxy CPU, changing, %d requests/s, %% of one core", requestsPerSecond), host.cpuPercent)
	addHostRow("per host: agent and proxy private memory, MiB", host.memoryMiB)
	return table
}

func (r *report) sizingMethod() string {
	var sizes []string
	for _, usage := range r.Sizing {
		sizes = append(sizes, strconv.Itoa(usage.Hosts))
	}

	host := sizingMesh(1)
	return fmt.Sprintf("Each host adds %d instances, %d services and %d intentions to a mesh with %d servers. "+
		"A changing mesh has %d changes per second, one of which reaches every host. "+
		"Server figures were measured with %s simulated hosts, and agent and proxy figures in a mesh of three real hosts. "+
		"The network figures exclude Raft replication, and none includes certificate renewals or alert scans. "+
		"For recommendations, see the [production checklist](operations/production.md#sizing).",
		host.Instances, host.Services, host.Intentions, r.options.servers, changesPerSecond, strings.Join(sizes, ", "))
}
