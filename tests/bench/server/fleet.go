package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const partFleet = "fleet"

const (
	// scansPerCycle is the number of scans of which one also evaluates the last minutes.
	scansPerCycle = 3
	// scanPoll is how often the benchmark checks whether a scan has started.
	scanPoll = 100 * time.Millisecond
	// longScan is how long a server waits for a running scan before it responds with the previous scan's alerts.
	longScan = 9 * time.Second
	// maxScanWait ends a measurement on a machine that is so slow that one scan follows another without a pause.
	maxScanWait = 2 * time.Minute
)

// fleetOptions are the flags of the benchmarks with a busy fleet.
type fleetOptions struct {
	hosts    []int // in ascending order
	servers  int
	window   time.Duration
	pause    time.Duration
	profiles string
}

func (o *fleetOptions) addFlags(fs *flag.FlagSet) {
	o.hosts = []int{1000, 5000}
	const usage = "`numbers` of simulated hosts in fleet; the base build and outage use the smallest (default 1000,5000)"
	fs.Func("fleet-hosts", usage, func(list string) (err error) {
		o.hosts, err = parseCounts(list, minSizingHosts, maxSizingHosts)
		return err
	})
	fs.IntVar(&o.servers, "fleet-servers", 1, "number of servers in fleet")
	fs.DurationVar(&o.window, "fleet-window", 45*time.Second, "minimum length of a measurement in fleet")
	fs.StringVar(&o.profiles, "fleet-profiles", "", "`directory` for CPU and heap profiles in fleet (needs perf)")
	fs.DurationVar(&o.pause, "outage-pause", 30*time.Second, "how long the store is frozen in outage")
}

// activity is what the servers and hosts did in a period.
type activity struct {
	agents.QueryCounts

	Length     time.Duration `json:"length"`
	CPU        time.Duration `json:"cpu"` // of all servers
	Bytes      int64         `json:"bytes"`
	Redeploys  int64         `json:"redeploys"`
	Reconnects int64         `json:"reconnects"`
}

func (a activity) since(earlier activity) activity {
	a.QueryCounts = a.Since(earlier.QueryCounts)
	a.Length -= earlier.Length
	a.CPU -= earlier.CPU
	a.Bytes -= earlier.Bytes
	a.Redeploys -= earlier.Redeploys
	a.Reconnects -= earlier.Reconnects

	return a
}

// alertScan is the activity during one scan.
type alertScan struct {
	activity

	// Alerts counts the resulting alerts by code.
	Alerts map[string]int `json:"alerts"`
}

// fleetCost is one measurement of a busy fleet.
type fleetCost struct {
	Build string      `json:"build"`
	Hosts int         `json:"hosts"`
	Total activity    `json:"total"`
	Scans []alertScan `json:"scans"`
	// PeakMemory is the leader's highest resident memory, in bytes.
	PeakMemory uint64 `json:"peak_memory"`
}

// measureBusyFleets measures the base build with the smallest fleet, and this build with each.
func (f *field) measureBusyFleets(ctx context.Context, r *report, _ []*cluster) error {
	flags := f.options.busyFleet
	measure := func(build, meshd string, hosts int) error {
		o := f.options
		o.meshd, o.servers = meshd, flags.servers

		return f.withBusyFleet(ctx, o, hosts, func(ctx context.Context, fleet *busyFleet) error {
			cost, err := flags.measure(ctx, fleet, build)
			if err != nil {
				return fmt.Errorf("%s with %d hosts: %w", build, hosts, err)
			}

			r.Fleets = append(r.Fleets, cost)
			return nil
		})
	}

	if f.options.churn.base != noBase {
		base, err := f.baseProgram(ctx, programs.Latest())
		if err != nil {
			return err
		}
		if err := measure(baseBuild, base, flags.hosts[0]); err != nil {
			return err
		}
	}

	for i, hosts := range flags.hosts {
		err := measure(currentBuild, f.options.meshd, hosts)
		if err == nil {
			continue
		}
		if i == 0 {
			return err
		}

		// The machine may be too small, so the table still shows the smaller fleets.
		fmt.Fprintf(os.Stderr, "bench-server: %d hosts failed: %v\n", hosts, err)
		r.FailedFleet = hosts
		break
	}

	return nil
}

func (o *fleetOptions) measure(ctx context.Context, fleet *busyFleet, build string) (cost fleetCost, err error) {
	cost = fleetCost{Build: build, Hosts: fleet.out.Agents}

	leader, err := fleet.cluster.leader(ctx)
	if err != nil {
		return cost, err
	}
	api, err := fleet.store.admin(leader)
	if err != nil {
		return cost, err
	}
	pid := fleet.cluster.servers[leader].pid()

	meter := &scanMeter{fleet: fleet, api: api, started: time.Now()}
	if err := meter.warmUp(ctx); err != nil {
		return cost, err
	}

	if o.profiles != "" {
		stop, startErr := startProfiles(ctx, api, pid, filepath.Join(o.profiles, cost.fileName()))
		if startErr != nil {
			return cost, startErr
		}
		defer func() { err = errors.Join(err, stop()) }()
	}

	before := meter.read()
	for len(cost.Scans)%scansPerCycle != 0 || time.Duration(len(cost.Scans))*scanInterval(cost.Hosts) < o.window {
		scan, err := meter.next(ctx)
		if err != nil {
			return cost, err
		}
		cost.Scans = append(cost.Scans, scan)
	}
	cost.Total = meter.read().since(before)

	cost.PeakMemory, err = peakMemory(pid)
	return cost, errors.Join(err, meter.err)
}

func (c fleetCost) fileName() string {
	if c.Build == baseBuild {
		return fmt.Sprint("base-", c.Hosts)
	}
	return fmt.Sprint("current-", c.Hosts)
}

// startProfiles records a server's CPU profile in path.perf. stop also saves its heap profile in path.heap.
func startProfiles(ctx context.Context, api *client.Client, pid int, path string) (stop func() error, err error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, err
	}

	perf, err := launch(path+".log", "perf", "record", "-g", "-N", "-F", "199",
		"-p", strconv.Itoa(pid), "-o", path+".perf")
	if err != nil {
		return nil, err
	}

	return func() error {
		if err := errors.Join(perf.alive(), perf.stop()); err != nil {
			return err
		}

		heap, err := api.Debug(ctx, "heap")
		if err != nil {
			return err
		}
		return os.WriteFile(path+".heap", heap, 0o644)
	}, nil
}

// scanInterval returns how long a leader reuses the hosts' responses, or the period of its own scans if that is longer.
func scanInterval(hosts int) time.Duration {
	return min(max(time.Duration(hosts)*10*time.Millisecond, 10*time.Second), 15*time.Second)
}

// scanMeter measures alert scans from outside the server, so that it treats every version alike. A scan starts when
// the hosts are queried, and ends when a request for the alerts returns, because that waits for a running scan.
type scanMeter struct {
	fleet   *busyFleet
	api     *client.Client // of the leader
	started time.Time
	due     time.Time // of the next scan
	err     error     // of read
}

// read returns running totals, of which only differences are meaningful.
func (m *scanMeter) read() activity {
	cpu, err := load.CPU(m.fleet.cluster.pids())
	if err != nil {
		m.err = err
	}

	hosts := m.fleet.hosts
	return activity{
		QueryCounts: hosts.Queries(), Length: time.Since(m.started), CPU: cpu,
		Bytes: hosts.TCPBytes(), Redeploys: m.fleet.redeploys.Load(), Reconnects: hosts.Streams(),
	}
}

// warmUp waits for a scan in which the hosts took part.
func (m *scanMeter) warmUp(ctx context.Context) error {
	m.due = time.Now().Add(2 * time.Second) // the hosts are opening their query streams
	_, err := m.next(ctx)

	return err
}

// awaitAlerts returns the alerts once no scan is running.
func (m *scanMeter) awaitAlerts(ctx context.Context) (client.Alerts, error) {
	for deadline := time.Now().Add(maxScanWait); time.Now().Before(deadline); {
		asked := time.Now()
		list, err := m.api.Alerts(ctx)
		if err != nil || time.Since(asked) < longScan {
			return list, err
		}
	}

	return client.Alerts{}, fmt.Errorf("the server has been scanning for %s; use a faster machine, or a lower -fleet-hosts", maxScanWait)
}

// next measures the next scan. It requests one as soon as it is due, as an open web UI does.
func (m *scanMeter) next(ctx context.Context) (alertScan, error) {
	// The leader may start first, and needs a moment to send its queries, so before lags by one poll.
	before := m.read()
	for latest := before; time.Now().Before(m.due); {
		if err := rest(ctx, scanPoll); err != nil {
			return alertScan{}, err
		}

		now := m.read()
		if now.Surveys > before.Surveys || now.Rows > before.Rows {
			break
		}
		before, latest = latest, now
	}

	for {
		m.due = time.Now().Add(scanInterval(m.fleet.out.Agents) + scanPoll)
		list, err := m.awaitAlerts(ctx)
		if err != nil {
			return alertScan{}, err
		}

		now := m.read()
		if now.Surveys > before.Surveys {
			scan := alertScan{activity: now.since(before), Alerts: map[string]int{}}
			for _, alert := range list.Alerts {
				scan.Alerts[alert.Code]++
			}
			fmt.Fprintf(os.Stderr, "bench-server: scan: %.0f ms of CPU time in %.1f s, %+v, alerts %v\n",
				millis(scan.CPU), scan.Length.Seconds(), scan.QueryCounts, scan.Alerts)

			return scan, nil
		}

		before = now // the response came from a cache
		if err := rest(ctx, scanPoll); err != nil {
			return alertScan{}, err
		}
	}
}
