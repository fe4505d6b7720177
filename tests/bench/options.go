package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/bench/harness"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// parameters are the options that the page quotes. They are saved with the samples.
type parameters struct {
	Rate        int           `json:"rate"`
	IdleConns   int           `json:"idle_connections"`
	IdleFor     time.Duration `json:"idle_for"`
	IdleWindow  time.Duration `json:"idle_window"`
	TroubledFor time.Duration `json:"outlier_window"`
}

// options are the values of the flags.
type options struct {
	self       string
	mesh, base build
	// The paths of the other programs. They are empty if a program is missing or not needed.
	haproxy, envoy, nghttpx, ztunnel, benchServer string

	suite       suite
	only, peers []string
	setting     setting
	// limit is the time for each row that takes samples, unless it is 0.
	limit time.Duration
	// total is the time for the whole run.
	total time.Duration
	smoke bool

	parameters
	files   harness.Files
	verbose bool
	// render is a file with the samples of an earlier run.
	render string
	// update is a page in which to replace only the tables that were measured.
	update string

	// isolated is set if the benchmark runs in its own network and mount namespaces.
	isolated bool
	// absent says what can't be measured on this machine, and why.
	absent []string
}

// rowNames returns the names of all rows, and of the rows of a full run.
func (s suite) rowNames() (all, full []string) {
	for _, r := range s.rows() {
		if all = append(all, r.name); !r.extra {
			full = append(full, r.name)
		}
	}
	if s == loadSuite {
		return append(all, overloadGroup), full
	}

	others := []string{memoryRow, outliersRow}
	return append(all, others...), append(full, others...)
}

// parse reads the flags.
func parse(args []string, out io.Writer) (o options, err error) {
	if len(args) > 0 && args[0] == string(loadSuite) {
		o.suite, args = loadSuite, args[1:]
	}
	defaults := o.suite.defaults()

	fs := flag.NewFlagSet("bench", flag.ContinueOnError)
	fs.SetOutput(out)
	fs.StringVar(&o.mesh.source, "mesh-proxy", "bin/mesh-proxy", "the mesh-proxy to measure: a `path or commit`")
	fs.StringVar(&o.base.source, "base", programs.Latest().Commit, "the mesh-proxy to compare it with: a `path or commit`")
	fs.StringVar(&o.haproxy, "haproxy", "", "`path` of HAProxy (default the one in bin/tools, or else in PATH)")
	fs.StringVar(&o.envoy, "envoy", "", "`path` of Envoy (default the one in bin/tools, or else in PATH)")
	fs.StringVar(&o.ztunnel, "ztunnel", "", "`path` of a ztunnel that supports FAKE_CA, to include it in the TCP rows (needs root)")
	all, full := o.suite.rowNames()
	harness.Choice(fs, &o.only, "only", "the `rows` to measure", all...)
	only := fs.Lookup("only")
	o.only, only.Usage = nil, strings.Replace(only.Usage, "default all", "default the rows of a full run", 1)
	harness.Choice(fs, &o.peers, "peers", "the `contenders` in addition to mesh-proxy, its control and the direct call", append(columns(), roundRobinName)...)
	cpus := fs.String("cpus", string(pinned), "`mode`: pinned gives the proxies one CPU, and the client and backend another; unpinned shares all")
	fs.DurationVar(&o.limit, "limit", 0, "how long to measure each row at most (default 1m with -only and without -total)")
	fs.DurationVar(&o.total, "total", 0, "how long the whole run takes at most (default "+defaults.total.String()+")")
	fs.BoolVar(&o.smoke, "smoke", false, "only check that the rows work, with so little traffic that the figures mean nothing; other flags win")
	fs.IntVar(&o.IdleConns, "idle-connections", defaults.idleConns, "idle connections whose cost is measured")
	fs.DurationVar(&o.IdleFor, "idle-for", defaults.idleFor, "how long processes are idle before their memory or CPU usage is measured")
	fs.DurationVar(&o.IdleWindow, "idle-window", defaults.idleWindow, "how long idle CPU usage is measured")
	fs.IntVar(&o.Rate, "rps", 1000, "requests per second to slow or failing instances")
	fs.DurationVar(&o.TroubledFor, "outlier-window", 3*time.Second, "length of one measurement with slow or failing instances")
	o.files.AddFlags(fs, defaults.json)
	if o.suite == loadSuite {
		fs.StringVar(&o.update, "update", "", "replace only the measured tables of this `file`, each with its own date and versions")
	}
	fs.StringVar(&o.render, "render", "", "measure nothing, and report the samples in this JSON `file`")
	fs.BoolVar(&o.verbose, "v", false, "print and save the configurations too")
	smoke := map[string]string{"limit": "1ns", "idle-for": "10ms", "idle-window": "10ms", "idle-connections": "5", "outlier-window": "100ms", "rps": "100", "cpus": string(unpinned)}
	if err := harness.Parse(fs, args, &o.smoke, smoke); err != nil {
		return o, err
	}
	switch o.setting = setting(*cpus); {
	case fs.NArg() > 0:
		return o, fmt.Errorf("unexpected argument %q; use -only to choose rows", fs.Arg(0))
	case o.limit < 0 || o.total < 0 || o.Rate < 1 || o.IdleConns < 1 || o.IdleFor <= 0 || o.IdleWindow <= 0 || o.TroubledFor <= 0:
		return o, errors.New("counts and durations must be positive; see -help")
	case o.setting != pinned && o.setting != unpinned:
		return o, fmt.Errorf("invalid -cpus %q: must be %s or %s", *cpus, pinned, unpinned)
	case o.setting == pinned && runtime.NumCPU() < 2:
		return o, errors.New("pinning needs two CPUs; pass -cpus unpinned")
	}
	if o.only == nil {
		o.only = full
	} else if o.limit == 0 && o.total == 0 {
		o.limit = time.Minute
	}
	if o.total == 0 {
		o.total = defaults.total
	}

	if o.has(overloadGroup) {
		for _, r := range overloadRows(nil) {
			o.only = append(o.only, r.name)
		}
	}
	if err := o.validateUpdate(); err != nil {
		return o, err
	}

	if o.suite == loadSuite {
		o.leave("", nghttpxName) // it has no row there
	}

	o.self, err = os.Executable()
	return o, err
}

// findPeers locates the other proxies, and leaves out those that are missing.
func (o *options) findPeers(ctx context.Context) {
	if o.ztunnel == "" {
		o.leave("", ztunnelName) // it is optional
	} else if !o.isolated {
		o.leave("ztunnel is missing: its fixed ports need a network namespace, which needs root", ztunnelName)
	}
	var nginx string
	for _, p := range []struct {
		path                   *string
		program, glob, version string
		names                  []string
	}{
		{&o.haproxy, "haproxy", "bin/tools/haproxy-3/haproxy", "-v", []string{haproxyName, haproxyH2Name}},
		{&o.envoy, "envoy", "bin/tools/envoy-*", "--version", []string{envoyName, envoyH2Name}},
		{&o.nghttpx, "nghttpx", "", "--version", []string{nghttpxName}},
		{&nginx, "nginx", "", "-v", []string{nginxName}},
	} {
		if found, _ := filepath.Glob(p.glob); *p.path == "" && len(found) > 0 { // the patterns are valid
			*p.path = found[len(found)-1]
		}
		var err error
		if *p.path == "" {
			*p.path, err = rig.Find(p.program)
		} else if harness.FirstLine(ctx, *p.path, p.version) == harness.Unknown {
			err = fmt.Errorf("%s doesn't run on this machine", *p.path)
		}
		if err != nil {
			*p.path = ""
			o.leave(fmt.Sprintf("%s is missing: %v", p.names[0], err), p.names...)
		}
	}
}

// leave excludes contenders from the run. If any of them was wanted, the report gives the reason, unless that is empty.
func (o *options) leave(reason string, names ...string) {
	if reason != "" && slices.ContainsFunc(names, o.takes) {
		o.absent = append(o.absent, reason)
	}
	o.peers = slices.DeleteFunc(slices.Clone(o.peers), func(name string) bool { return slices.Contains(names, name) })
}

// has reports whether a row is measured.
func (o options) has(row string) bool { return slices.Contains(o.only, row) }

// measures reports whether any of the chosen rows matches.
func (o options) measures(match func(row) bool) bool {
	return slices.ContainsFunc(o.suite.rows(), func(r row) bool { return o.has(r.name) && match(r) })
}

// takes reports whether a peer takes part.
func (o options) takes(peer string) bool { return slices.Contains(o.peers, peer) }
