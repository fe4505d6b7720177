package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/bench/figure"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/bench/server/drive"
)

// report is everything that was measured, as it is written as JSON.
type report struct {
	options options

	// Completed lists the parts that ran without a failure.
	Completed   []string       `json:"completed,omitempty"`
	ChangeCosts []changeCost   `json:"change_costs,omitempty"`
	Latency     []latencyRound `json:"latency,omitempty"`
	Sizing      []fleetUsage   `json:"sizing,omitempty"`
	Fleets      []fleetCost    `json:"fleets,omitempty"`
	Outages     []denyDelay    `json:"outages,omitempty"`
	// FailedFleet is the size of a busy fleet that couldn't be measured, although a smaller one could.
	FailedFleet int `json:"failed_fleet,omitempty"`

	Date     string        `json:"date"`
	Took     time.Duration `json:"took"`
	Machine  []string      `json:"machine"`
	Versions []string      `json:"versions"`
	Failed   []string      `json:"failed,omitempty"`
	Writes   []writes      `json:"writes,omitempty"`
	Kills    []recovery    `json:"kills,omitempty"`
	Stops    []recovery    `json:"stops,omitempty"`
	Busy     []overload    `json:"busy,omitempty"`
	Load     *loaded       `json:"load,omitempty"`
	Crowd    *loaded       `json:"crowd,omitempty"`
	Idle     []idled       `json:"idle,omitempty"`

	Resume *reconnections `json:"resume,omitempty"`
}

// writes is one measurement of writes.
type writes struct {
	Name    string `json:"name"`
	Round   int    `json:"round"`
	Clients int    `json:"clients"`
	drive.Result
}

func newReport(ctx context.Context, o options) *report {
	r := &report{options: o, Date: time.Now().UTC().Format(time.DateOnly)}
	r.Machine = []string{fmt.Sprintf("%s, %s of memory, %s", harness.CPUs(), harness.Memory(), harness.FirstLine(ctx, "uname", "-sr"))}
	if load, err := os.ReadFile("/proc/loadavg"); err == nil {
		minutes := strings.Fields(string(load))
		r.Machine = append(r.Machine, "load average before the run (1, 5 and 15 minutes): "+strings.Join(minutes[:min(3, len(minutes))], ", "))
	}
	if out := harness.FirstLine(ctx, "findmnt", "-n", "-o", "FSTYPE,OPTIONS", "-T", o.dir); out != harness.Unknown {
		r.Machine = append(r.Machine, "file system: "+strings.Join(strings.Fields(out), " "))
	}
	r.Versions = []string{harness.FirstLine(ctx, o.meshd, "--version") + ", " + runtime.Version()}
	if slices.Contains(o.stores, versusName) {
		r.Versions = append(r.Versions, "versus: "+harness.FirstLine(ctx, o.versus, "--version")+", "+o.versus)
	}
	if o.needsEtcd() {
		r.Versions = append(r.Versions, harness.FirstLine(ctx, o.etcd, "--version"))
	}
	return r
}

// fail takes note of a measurement that could not be made.
func (r *report) fail(what string) {
	fmt.Fprintln(os.Stderr, "bench-server: failed:", what)
	r.Failed = append(r.Failed, what)
}

// write prints the report, and writes the files that were asked for.
func (r *report) write(w io.Writer) error {
	files := r.options.files
	return errors.Join(harness.WriteText(w, r.head(), r.sections()), files.WriteJSON(r), files.WriteSection(r.page(r.tables())), r.updatePage())
}

// maxFailure bounds what is shown of a failure, in bytes.
const maxFailure = 300

func (r *report) head() []string {
	out := slices.Concat(r.Machine, r.Versions)
	if r.options.on != "" {
		out = append(out, "meshd keeps its state in "+r.options.on+", without TLS; CPU per write includes the store")
	}
	for _, what := range r.Failed {
		line := "failed: " + strings.Join(strings.Fields(what), " ")
		out = append(out, line[:min(len(line), maxFailure)]) // the rest was told at once
	}
	return append(out, fmt.Sprintf("duration: %s", r.Took))
}

// sections are what a terminal shows: the bars, the tables of the page without their introductions,
// and the comparisons with the base and a control.
func (r *report) sections() []harness.Table {
	bars := harness.Table{Title: "Bars", Columns: []string{"what", "measured", "bar", "verdict"}}
	for _, b := range r.bars() {
		bars.Rows = append(bars.Rows, []string{b.what, b.figure(), b.bar(), string(b.verdict())})
	}
	out := append([]harness.Table{bars}, r.tables()...)
	for i := range out {
		out[i].Intro = ""
	}
	return append(out, r.changeCostTable(), r.resumeTable())
}

// values are one figure of a store's writes, by round.
func (r *report) values(name string, clients int, of func(drive.Result) float64) []float64 {
	var out []float64
	for _, w := range r.Writes {
		if w.Name == name && w.Clients == clients {
			out = append(out, of(w.Result))
		}
	}
	return out
}

// ratios are those of two stores in the same round.
func (r *report) ratios(a, b string, clients int, of func(drive.Result) float64) []float64 {
	var x, y []float64
	for _, w := range r.Writes {
		for _, other := range r.Writes {
			if w.Name == a && other.Name == b && w.Round == other.Round && w.Clients == clients && other.Clients == clients {
				x, y = append(x, of(w.Result)), append(y, of(other.Result))
			}
		}
	}
	return figure.Ratios(x, y)
}

func perSecond(r drive.Result) float64 { return r.PerSecond() }
func p50(r drive.Result) float64       { return millis(r.P50) }
func p99(r drive.Result) float64       { return millis(r.P99) }
func serverCPU(r drive.Result) float64 { return perWrite(r.ServerCPU, r) }
func clientCPU(r drive.Result) float64 { return perWrite(r.ClientCPU, r) }
func failures(r drive.Result) float64  { return float64(r.Failed) }

func millis(d time.Duration) float64 { return d.Seconds() * 1e3 }

// perWrite is in microseconds.
func perWrite(cpu time.Duration, r drive.Result) float64 {
	return cpu.Seconds() * 1e6 / float64(max(1, r.Acked))
}

func (r *report) writesTable() harness.Table {
	o := r.options
	out := harness.Table{
		Title: "Writes",
		Intro: fmt.Sprintf("Each write is a %d B compare-and-set on %d servers. meshd's includes authentication, authorization, validation and audit logging, "+
			"and etcd's only TLS. Figures are the median of %d rounds with its interval, and overlapping intervals are a tie.",
			o.bytes, o.servers, o.rounds),
		Columns: []string{"clients", "store", "writes/s", "p50 ms", "p99 ms", "CPU µs per write", "failed writes"},
	}
	for _, clients := range []int{o.clients, o.servers} {
		for _, name := range []string{meshName, versusName, etcdName, bareName} {
			of := func(figure func(drive.Result) float64) []float64 { return r.values(name, clients, figure) }
			if len(of(perSecond)) == 0 {
				continue
			}
			out.Rows = append(out.Rows, []string{
				fmt.Sprint(clients), title(name), figure.Of(of(perSecond)).Text("%.0f"), figure.Of(of(p50)).Text("%.1f"), figure.Of(of(p99)).Text("%.1f"),
				figure.Of(of(serverCPU)).Text("%.0f"), fmt.Sprintf("%.0f", sumOf(of(failures))),
			})
		}
	}
	return out
}

func title(name string) string {
	return map[string]string{meshName: "meshd", versusName: "meshd, versus", etcdName: "etcd", bareName: "bare hashicorp/raft"}[name]
}

func sumOf(values []float64) float64 {
	sum := 0.0
	for _, v := range values {
		sum += v
	}
	return sum
}

// took are the times of one store's recoveries, sorted, in milliseconds.
func took(all []recovery, name string) []float64 {
	var out []float64
	for _, one := range all {
		if one.Name == name {
			out = append(out, millis(one.Took))
		}
	}
	slices.Sort(out)
	return out
}

func (r *report) recoveryTable() harness.Table {
	out := harness.Table{
		Title:   "Leader failover",
		Intro:   fmt.Sprintf("The time until the next acknowledged write, with an election timeout of %s.", raftElection),
		Columns: []string{"leader", "store", "runs", "min ms", "p50 ms", "p90 ms", "max ms"},
	}
	for _, failure := range []struct {
		what string
		all  []recovery
	}{{"killed (SIGKILL)", r.Kills}, {"frozen (SIGSTOP)", r.Stops}} {
		for _, name := range []string{meshName, bareName} {
			times := took(failure.all, name)
			if len(times) == 0 {
				continue
			}
			row := []string{failure.what, title(name), fmt.Sprint(len(times))}
			for _, q := range []float64{0, 0.5, 0.9, 1} {
				row = append(row, fmt.Sprintf("%.0f", drive.Quantile(times, q)))
			}
			out.Rows = append(out.Rows, row)
		}
	}
	return out
}

func (r *report) busyTable() harness.Table {
	out := harness.Table{
		Title:   "Writes on an overloaded machine",
		Intro:   fmt.Sprintf("%d busy loops compete with the servers for CPU time for %s.", r.options.busyLoops, r.options.busyFor),
		Columns: []string{"store", "elections", "writes", "slowest write, ms"},
	}
	for _, b := range r.Busy {
		out.Rows = append(out.Rows, []string{title(b.Name), fmt.Sprint(b.Elections), fmt.Sprint(b.Acked), fmt.Sprintf("%.0f", millis(b.Slowest))})
	}
	return out
}

// loadTable has a column for each number of agents.
func (r *report) loadTable() harness.Table {
	meshes := slices.DeleteFunc([]*loaded{r.Load, r.Crowd}, func(l *loaded) bool { return l == nil })
	if len(meshes) == 0 {
		return harness.Table{}
	}
	size := meshes[0].Config
	out := harness.Table{
		Title: "Large mesh",
		Intro: fmt.Sprintf("The mesh has %d services, %d intentions, %d servers, and agents without proxies. Each of the %d changes affects every agent.",
			size.Services, size.Intentions, r.options.servers, r.options.changes),
		Columns: []string{"measurement"},
	}
	for _, l := range meshes {
		out.Columns = append(out.Columns, fmt.Sprintf("%d agents", l.Agents))
	}
	for _, row := range loadRows() {
		cells, measured := []string{row.what}, false
		for _, l := range meshes {
			text := row.of(l)
			cells, measured = append(cells, cmp.Or(text, figure.Missing)), measured || text != ""
		}
		if measured {
			out.Rows = append(out.Rows, cells)
		}
	}
	return out
}

// loadRow is one figure of a large mesh, which is "" if it was not measured.
type loadRow struct {
	what string
	of   func(*loaded) string
}

func loadRows() []loadRow {
	seconds := func(all ...time.Duration) string {
		if len(all) == 0 || slices.Max(all) == 0 {
			return ""
		}
		return fmt.Sprintf("%.1f s", slices.Max(all).Seconds())
	}
	largest := func(bytes []uint64) string {
		if len(bytes) == 0 {
			return ""
		}
		return fmt.Sprintf("%.0f MiB", mebibytes(slices.Max(bytes)))
	}
	spread := func(times []time.Duration) string {
		if len(times) == 0 {
			return ""
		}
		sorted := slices.Sorted(slices.Values(times))
		return fmt.Sprintf("%.0f, %.0f, %.0f ms", millis(drive.Quantile(sorted, 0.5)), millis(drive.Quantile(sorted, 0.99)), millis(drive.Quantile(sorted, 1)))
	}
	return []loadRow{
		{"instances", func(l *loaded) string { return fmt.Sprint(l.Config.Instances) }},
		{"subscribed topics per agent", func(l *loaded) string { return fmt.Sprint(l.Config.Topics()) }},
		{"time to create the mesh", func(l *loaded) string { return seconds(l.Fill) }},
		{"private memory of the largest server", func(l *loaded) string { return largest(l.Memory) }},
		{"peak resident memory of any server", func(l *loaded) string { return largest(l.Peak) }},
		{"time to acknowledge a change (p50, p99, max)", func(l *loaded) string { return spread(l.Acked) }},
		{"propagation to the first agent (p50, p99, max)", func(l *loaded) string { return spread(l.First) }},
		{"propagation to the last agent (p50, p99, max)", func(l *loaded) string { return spread(l.Last) }},
		{"restart of one server (slowest)", func(l *loaded) string { return seconds(l.Restarts...) }},
		{"simultaneous restart of all servers", func(l *loaded) string { return seconds(l.All) }},
		{"reconnection of all agents after their server is killed", func(l *loaded) string { return seconds(l.Reconnected) }},
		{"elections during reconnection", func(l *loaded) string {
			if l.Reconnected == 0 {
				return ""
			}
			return fmt.Sprint(l.Elections)
		}},
	}
}
