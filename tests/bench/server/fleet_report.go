package main

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
)

// targetFleet is the size that the table extrapolates to if the machine can't carry it.
const targetFleet = 5000

// perScan returns the mean of a value over all scans.
func (c fleetCost) perScan(value func(alertScan) float64) float64 {
	var sum float64
	for _, scan := range c.Scans {
		sum += value(scan)
	}
	return sum / float64(len(c.Scans))
}

func (a activity) cpuPercent() float64 { return 100 * a.CPU.Seconds() / a.Length.Seconds() }

func (c fleetCost) cpuPercent() float64 { return c.Total.cpuPercent() }
func (c fleetCost) memoryMiB() float64  { return mebibytes(c.PeakMemory) }

// backgroundPercent returns the CPU usage between scans.
func (c fleetCost) backgroundPercent() float64 {
	between := c.Total
	for _, scan := range c.Scans {
		between = between.since(scan.activity)
	}
	return between.cpuPercent()
}

// scanMillis returns the CPU time of a scan, without the other work that continues during it.
func (c fleetCost) scanMillis() float64 {
	return c.perScan(c.netMillis)
}

func (c fleetCost) netMillis(scan alertScan) float64 {
	return millis(scan.CPU) - c.backgroundPercent()/100*millis(scan.Length)
}

// compareScans pairs scans with the base's scans of exactly as many hosts and rows, and returns the ratio of their CPU
// times. Some queries run only every few minutes, so two runs rarely have the same mix of scans.
func (c fleetCost) compareScans(base fleetCost) (ratio float64, pairs int) {
	var own, other float64
	unpaired := slices.Clone(base.Scans)
	for _, scan := range c.Scans {
		i := slices.IndexFunc(unpaired, func(s alertScan) bool { return s.Surveys == scan.Surveys && s.Rows == scan.Rows })
		if i < 0 || scan.Late > 0 { // late responses can only make the base look cheaper
			continue
		}

		own += c.netMillis(scan)
		other += base.netMillis(unpaired[i])
		pairs++
		unpaired = slices.Delete(unpaired, i, i+1)
	}

	return own / other, pairs
}

// scanBar compares the scans of the smallest fleet with the base's. The limit is the share of 0.7.0's cost that is within the target.
func (r *report) scanBar() bar {
	target := bar{what: "busy fleet: CPU time per scan ÷ base's", format: "%.2f ×", limit: 0.88}
	if len(r.Fleets) < 2 || r.Fleets[0].Build != baseBuild {
		return target
	}

	ratio, pairs := r.Fleets[1].compareScans(r.Fleets[0])
	target.value, target.known = ratio, pairs > 0
	target.note = fmt.Sprintf("%d of %d scans, paired by equal numbers of hosts and rows", pairs, len(r.Fleets[1].Scans))

	return target
}

func (c fleetCost) scannedHosts() float64 {
	return c.perScan(func(s alertScan) float64 { return float64(s.Surveys) })
}

func (c fleetCost) scannedRows() float64 {
	return c.perScan(func(s alertScan) float64 { return float64(s.Rows) })
}

// incompleteScans counts the scans that missed a host or a response. They cost less than they should.
func (c fleetCost) incompleteScans() (count float64) {
	for _, scan := range c.Scans {
		if scan.Surveys < c.Hosts || scan.Late > 0 || scan.Alerts["traffic_unseen"] > 0 {
			count++
		}
	}
	return count
}

// fleetRow is one figure of a busy fleet.
type fleetRow struct {
	name, format string
	value        func(fleetCost) float64
	// scales is set if the figure can be extrapolated in proportion to the hosts.
	scales bool
	// detail is set if the figure is printed, but not published.
	detail bool
}

func fleetRows() []fleetRow {
	perHost := func(value func(fleetCost) float64, unit float64) func(fleetCost) float64 {
		return func(c fleetCost) float64 { return unit * value(c) / float64(c.Hosts) }
	}
	network := func(c fleetCost) float64 { return float64(c.Total.Bytes) / 1e6 / c.Total.Length.Seconds() }
	redeploys := func(c fleetCost) float64 { return float64(c.Total.Redeploys) / c.Total.Length.Seconds() }

	return []fleetRow{
		{name: "server CPU, % of one core", format: "%.0f", value: fleetCost.cpuPercent, scales: true},
		{name: "server CPU between scans, % of one core", format: "%.0f", value: fleetCost.backgroundPercent, scales: true, detail: true},
		{name: "CPU time per alert scan, ms", format: "%.0f", value: fleetCost.scanMillis, scales: true},
		{name: "peak resident memory of the leader, MiB", format: "%.0f", value: fleetCost.memoryMiB, scales: true},
		{name: "network, all agents, MB/s", format: "%.1f", value: network, scales: true},
		{name: "per host: server CPU time, µs/s", format: "%.0f", value: perHost(fleetCost.cpuPercent, 1e4), detail: true},
		{name: "per host: CPU time per alert scan, µs", format: "%.0f", value: perHost(fleetCost.scanMillis, 1e3), detail: true},
		{name: "per host: server memory, KiB", format: "%.0f", value: perHost(fleetCost.memoryMiB, 1024), detail: true},
		{name: "scans", format: "%.0f", value: func(c fleetCost) float64 { return float64(len(c.Scans)) }, detail: true},
		{name: "hosts per scan", format: "%.0f", value: fleetCost.scannedHosts, detail: true},
		{name: "rows per scan", format: "%.0f", value: fleetCost.scannedRows, detail: true},
		{name: "incomplete scans", format: "%.0f", value: fleetCost.incompleteScans},
		{name: "instances replaced per second", format: "%.1f", value: redeploys, detail: true},
		{name: "agent reconnections", format: "%.0f", value: func(c fleetCost) float64 { return float64(c.Total.Reconnects) }},
	}
}

func (c fleetCost) title() string { return fmt.Sprintf("%d simulated hosts, %s", c.Hosts, c.Build) }

func (r *report) fleetTable() harness.Table {
	table := harness.Table{Title: "Sizing a busy fleet", Intro: r.fleetMethod(), Columns: []string{"measurement"}}
	if len(r.Fleets) == 0 {
		return table
	}

	if r.FailedFleet > 0 {
		table.Intro += fmt.Sprintf("\n\nThe run with %d hosts failed on this machine.", r.FailedFleet)
	}

	for _, cost := range r.Fleets {
		table.Columns = append(table.Columns, cost.title())
	}
	largest := r.largestCompleteFleet()
	extrapolate := largest.Hosts < targetFleet && largest.Build == currentBuild
	if extrapolate {
		title := fmt.Sprintf("%d hosts, extrapolated in proportion from %d", targetFleet, largest.Hosts)
		table.Columns = append(table.Columns, title)
	}

	for _, row := range fleetRows() {
		cells := []string{row.name}
		for _, cost := range r.Fleets {
			cells = append(cells, fmt.Sprintf(row.format, row.value(cost)))
		}

		if extrapolate && row.scales {
			cells = append(cells, fmt.Sprintf(row.format, row.value(largest)*targetFleet/float64(largest.Hosts)))
		} else if extrapolate {
			cells = append(cells, figure.Missing)
		}
		table.Rows = append(table.Rows, cells)
	}

	return table
}

// largestCompleteFleet returns the largest fleet whose scans were all complete, or the zero value.
func (r *report) largestCompleteFleet() fleetCost {
	for _, cost := range slices.Backward(r.Fleets) {
		if cost.incompleteScans() == 0 {
			return cost
		}
	}

	return fleetCost{}
}

func (r *report) fleetMethod() string {
	servers := "One real server with Raft serves all hosts, so the figures exclude replication and relayed queries."
	if count := r.options.busyFleet.servers; count > 1 {
		servers = fmt.Sprintf("%d real servers with Raft share the hosts, and CPU figures are their sum.", count)
	}

	host := busyMesh(1)
	return fmt.Sprintf("%s Each host adds %d instances with synthetic traffic, replaces one every %.0f minutes, and requests no service certificates. "+
		"[Alert scans](../server/alert/DESIGN.md#cost) run as often as with an open web UI: every %s with 1000 hosts, and every %s with %d.",
		servers, host.Instances, redeployInterval.Minutes(), scanInterval(1000), scanInterval(targetFleet), targetFleet)
}

// fleetBars compare this build with the base, and its largest fleet with its smallest.
func (r *report) fleetBars() []bar {
	current := slices.DeleteFunc(slices.Clone(r.Fleets), func(c fleetCost) bool { return c.Build != currentBuild })
	if len(current) == 0 {
		return nil
	}

	bars := []bar{r.scanBar()}
	for _, cost := range r.Fleets {
		what := fmt.Sprintf("busy fleet: incomplete scans, %d hosts, %s", cost.Hosts, cost.Build)
		bars = append(bars, bar{what: what, format: "%.0f", value: cost.incompleteScans(), known: true})
	}

	smallest, largest := current[0], current[len(current)-1]
	complete := largest.incompleteScans() == 0
	addGrowth := func(what string, value func(fleetCost) float64) {
		const limit = 1.2 // incomplete scans can miss it, but can't prove that it is met

		growth := value(largest) / value(smallest) * float64(smallest.Hosts) / float64(largest.Hosts)
		what = fmt.Sprintf("busy fleet: %s per host, %d ÷ %d hosts", what, largest.Hosts, smallest.Hosts)
		bars = append(bars, bar{what: what, format: "%.2f ×", value: growth, known: complete || growth > limit, limit: limit})
	}
	if len(current) > 1 {
		// Larger fleets are scanned less often, so the total alone could hide growth.
		addGrowth("CPU time", fleetCost.cpuPercent)
		addGrowth("CPU time of a scan", fleetCost.scanMillis)
		addGrowth("CPU time between scans", fleetCost.backgroundPercent)
		addGrowth("memory", fleetCost.memoryMiB)
	}

	return bars
}
