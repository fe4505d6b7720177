package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/fault/stores"
)

// The parts of a run.
const (
	partWrites   = "writes"
	partFailover = "failover"
	partStop     = "stop"
	partBusy     = "busy"
	partLoad     = "load"
)

// options are what the flags say.
type options struct {
	meshd, versus string
	etcd, self    string
	dir, on       string
	only, stores  []string
	servers       int

	rounds, clients int
	keys, bytes     int
	warmup, window  time.Duration
	lightWindow     time.Duration
	killRuns        int
	stopRuns        int
	busyFor         time.Duration
	busyLoops       int

	fleet   agents.Size
	changes int
	// crowdAgents takes the place of fleet.Agents in partCrowd.
	crowdAgents int

	idle   idleOptions
	churn  churnOptions
	sizing sizingOptions

	busyFleet fleetOptions

	// update is a page in which to replace only the sections that were measured.
	update string

	files       harness.Files
	quick, keep bool
}

// parse reads the flags.
func parse(args []string, out io.Writer) (options, error) {
	var o options
	fs := flag.NewFlagSet("bench-server", flag.ContinueOnError)
	fs.SetOutput(out)
	fs.StringVar(&o.meshd, "meshd", "bin/meshd", "`path` of meshd")
	fs.StringVar(&o.versus, "versus", "", "`path` of another build of meshd, whose writes are compared: it takes part as \"versus\"")
	fs.StringVar(&o.etcd, "etcd", "bin/tools/etcd", "`path` of etcd, 3.5 or newer")
	fs.StringVar(&o.dir, "dir", "bin", "`directory` on the disk to measure on; what is made in it is removed, unless -keep says otherwise")
	harness.Choice(fs, &o.only, "only", "what to measure", partWrites, partFailover, partStop, partBusy, partLoad, partCrowd, partIdle,
		partChangeCost, partLatency, partSizing, partResume, partFleet, partOutage)
	harness.Choice(fs, &o.stores, "stores", "which stores take part", etcdName, meshName, versusName, bareName)
	fs.StringVar(&o.on, "on", "", "keep meshd's state in a `store`, etcd or consul (from $CONSUL), and measure only writes and load")
	fs.IntVar(&o.servers, "servers", 3, "how many servers each store has")
	fs.IntVar(&o.rounds, "rounds", 9, "how often writes are measured, each store in turn")
	fs.IntVar(&o.clients, "clients", 16, "clients that write at the same time")
	fs.IntVar(&o.keys, "keys", 64, "keys of each client, to which it writes in turn")
	fs.IntVar(&o.bytes, "bytes", 500, "length of a value")
	fs.DurationVar(&o.warmup, "warmup", 500*time.Millisecond, "before each measurement of writes")
	fs.DurationVar(&o.window, "window", 2500*time.Millisecond, "length of one measurement of writes")
	fs.DurationVar(&o.lightWindow, "light-window", time.Second, "length of one measurement of writes with one client for each server")
	fs.IntVar(&o.killRuns, "kills", 15, "how often the leader is killed")
	fs.IntVar(&o.stopRuns, "stops", 5, "how often the leader is stopped (SIGSTOP)")
	fs.DurationVar(&o.busyFor, "busy-for", 20*time.Second, "how long busy loops take the CPUs")
	fs.IntVar(&o.busyLoops, "busy-loops", 8, "how many busy loops")
	fs.IntVar(&o.fleet.Agents, "agents", 1000, "agents of the large mesh")
	fs.IntVar(&o.fleet.Services, "services", 5000, "its services")
	fs.IntVar(&o.fleet.Instances, "instances", 20_000, "its instances")
	fs.IntVar(&o.fleet.Intentions, "intentions", 10_000, "its intentions")
	fs.IntVar(&o.fleet.Upstreams, "upstreams", 10, "services that each of its agents follows, besides one that all do")
	fs.IntVar(&o.crowdAgents, "crowd", 5000, "agents of the same mesh in the part crowd")
	fs.IntVar(&o.changes, "changes", 100, "changes whose way to the agents is measured")
	o.idle.addFlags(fs)
	o.churn.addFlags(fs)
	o.sizing.addFlags(fs)
	o.busyFleet.addFlags(fs)
	fs.StringVar(&o.update, "update", "", "replace only the measured sections of this `file`, each with its own date and version")
	o.files.AddFlags(fs, "bin/bench-server.json")
	fs.BoolVar(&o.keep, "keep", false, "keep what is made in -dir: the stores with their logs")
	fs.BoolVar(&o.quick, "quick", false, "fewer and shorter rounds; other flags win")
	err := harness.Parse(fs, args, &o.quick, map[string]string{
		"rounds": "3", "window": "2s", "kills": "4", "stops": "2", "changes": "30", "busy-for": "10s", "idle-services": "20,200",
		"change-rounds": "2", "sizing-hosts": "20,200", "fleet-hosts": "100", "fleet-window": "30s", "outage-pause": "5s",
	})
	if err != nil {
		return o, err
	}
	if fs.NArg() > 0 || min(o.servers, o.rounds, o.clients, o.keys, o.killRuns, o.stopRuns, o.busyLoops, o.changes, o.crowdAgents, o.fleet.Agents, o.fleet.Services, o.fleet.Upstreams) < 1 ||
		o.fleet.Instances < o.fleet.Agents || o.bytes < minBytes || o.bytes > maxBytes || o.busyFleet.servers < 1 ||
		min(o.window, o.lightWindow, o.warmup, o.busyFor, o.idle.window, o.busyFleet.window, o.busyFleet.pause) <= 0 {
		return o, fmt.Errorf("there are no arguments, counts and lengths are positive, and values have %d to %d bytes; see -help", minBytes, maxBytes)
	}
	if err := errors.Join(o.churn.validate(), o.validateUpdate()); err != nil {
		return o, err
	}
	if o.on != "" {
		if o.on != stores.Etcd && o.on != stores.Consul {
			return o, fmt.Errorf("-on takes etcd or consul, not %q", o.on)
		}
		o.only = slices.DeleteFunc(o.only, func(part string) bool { return part != partWrites && part != partLoad })
	}
	return o, o.find()
}

// The values are valid records of nodes, whose labels are bounded.
const (
	minBytes = 150
	maxBytes = 3000
)

// find finds the programs.
func (o *options) find() error {
	var err error
	if o.self, err = os.Executable(); err != nil {
		return err
	}
	if o.versus == "" {
		o.stores = slices.DeleteFunc(slices.Clone(o.stores), func(s string) bool { return s == versusName })
	}
	for _, path := range []*string{&o.meshd, &o.versus, &o.etcd, &o.dir} {
		if *path == "" {
			continue
		}
		if *path, err = filepath.Abs(*path); err != nil {
			return err
		}
	}
	for _, path := range []string{o.meshd, o.dir} {
		if _, err := os.Stat(path); err != nil {
			return fmt.Errorf("find what is to be measured: %w; run: make build FULL=1", err)
		}
	}
	if o.needsEtcd() {
		if _, err := os.Stat(o.etcd); err != nil {
			return fmt.Errorf("find etcd: %w; run: make bin/tools/etcd, name it with -etcd, or leave it out with -stores", err)
		}
	}
	return nil
}

func (o options) needsEtcd() bool {
	return (o.has(partWrites) || o.has(partOutage)) && slices.Contains(o.stores, etcdName)
}

// has tells whether a part is measured.
func (o options) has(part string) bool { return slices.Contains(o.only, part) }
