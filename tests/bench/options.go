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
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/conformance/rig"
)

// What -only can name besides the scenarios.
const (
	idle     = "idle"
	mallocs  = "mallocs"
	outliers = "outliers"
	edge     = "edge"
)

// options are what the flags say.
type options struct {
	mesh, versus, envoy  string
	versusHop, self      string
	only, peers          []string
	loads                []string
	bodies, calls        []string
	settings             []string
	rounds, connections  int
	rate, idleConns      int
	window, paired       time.Duration
	warmup, idleFor      time.Duration
	troubledFor, limit   time.Duration
	files                harness.Files
	verbose, quick, long bool
	absent               []string // peers that can't be had, with the reason
}

// The loads.
const (
	saturation = "saturation"
	steady     = "rate"
)

// parse reads the flags.
func parse(ctx context.Context, args []string, out io.Writer) (options, error) {
	var o options
	fs := flag.NewFlagSet("bench", flag.ContinueOnError)
	fs.SetOutput(out)
	fs.StringVar(&o.mesh, "mesh-proxy", "bin/mesh-proxy", "`path` of mesh-proxy")
	fs.StringVar(&o.versus, "versus", "", "`path` of another build of mesh-proxy, to compare with: it takes part as \"versus\"")
	fs.StringVar(&o.versusHop, "versus-hop", "", "`path` of another build of this benchmark: its plain hop takes part as \"versus\"")
	fs.StringVar(&o.envoy, "envoy", "", "`path` of Envoy (default the one in PATH, or that of make bench)")
	harness.Choice(fs, &o.only, "only", "what to measure", string(plain), string(mutual), string(stream), string(plain2), string(mutual2), idle, mallocs, outliers, edge,
		string(connect), string(connectClassic), string(tunnel))
	harness.Choice(fs, &o.peers, "peers", "who takes part", meshName, routedName, tracedName, limitedName, roundRobinName, versusName, haproxyName, envoyName, nginxName, nghttpxName, goName)
	harness.Choice(fs, &o.calls, "call", "what is called over HTTP/2", load.CallGet, load.CallUnary, load.CallStreaming)
	harness.Choice(fs, &o.loads, "load", "which loads", saturation, steady)
	harness.Choice(fs, &o.bodies, "body", "which responses", "100", "10k")
	harness.Choice(fs, &o.settings, "cpus", "which CPUs: each process all, or the proxies one and the ends another", string(unpinned), string(pinned))
	cpus := fs.Lookup("cpus")
	o.settings, cpus.Usage = []string{string(unpinned)}, strings.Replace(cpus.Usage, "default all", "default "+string(unpinned), 1)
	fs.IntVar(&o.rounds, "rounds", 9, "how often each is measured, in turn")
	fs.IntVar(&o.connections, "connections", 64, "keep-alive connections")
	fs.IntVar(&o.rate, "rps", 1000, "requests per second of the constant rate")
	fs.IntVar(&o.idleConns, "idle-connections", 1000, "connections whose memory is measured")
	fs.DurationVar(&o.window, "window", 200*time.Millisecond, "length of one measurement")
	fs.DurationVar(&o.paired, "rate-window", 500*time.Millisecond, "length of one measurement at the constant rate; that of two hops and 100 B is twice as long")
	fs.DurationVar(&o.warmup, "warmup", 100*time.Millisecond, "before each measurement")
	fs.DurationVar(&o.idleFor, "idle-for", 25*time.Second, "how long proxies, and then connections, are idle before their memory is measured")
	fs.DurationVar(&o.troubledFor, "outlier-window", 3*time.Second, "length of one measurement with slow or failing instances")
	fs.DurationVar(&o.limit, "limit", 12*time.Minute+30*time.Second, "no round begins that would end later than this after the start; 0 is no limit")
	o.files.AddFlags(fs, "bin/bench.json", "docs/benchmarks.md")
	fs.BoolVar(&o.quick, "quick", false, "about five minutes: a few longer rounds of what matters most; other flags win")
	fs.BoolVar(&o.long, "long", false, "about two hours: longer measurements, pinned too, and all traffic with routes, tracing and limits; other flags win")
	fs.BoolVar(&o.verbose, "v", false, "print the configurations too")
	err := harness.Parse(fs, args, &o.quick, map[string]string{
		"rounds": "6", "window": "1s", "rate-window": "1s", "warmup": "200ms", "cpus": "unpinned",
		"only": "plain,two-hops,tcp,h2,h2-two-hops,mallocs", "call": "h2,unary", "peers": "mesh-proxy,versus,HAProxy,Envoy,nghttpx",
	})
	if err != nil {
		return o, err
	}
	err = harness.Parse(fs, args, &o.long, map[string]string{
		"rounds": "10", "window": "1500ms", "rate-window": "2500ms", "warmup": "300ms", "cpus": "unpinned,pinned",
		"idle-for": "1m", "outlier-window": "4s", "limit": "0",
	})
	if err != nil {
		return o, err
	}
	if fs.NArg() > 0 || o.rounds < 1 || o.connections < 1 || o.rate < 1 || o.idleConns < 1 || min(o.window, o.paired, o.warmup+1, o.limit+1, o.idleFor, o.troubledFor) <= 0 {
		return o, errors.New("there are no arguments, and counts and lengths are positive; see -help")
	}
	return o, o.find(ctx)
}

// find finds the programs, or notes who is absent.
func (o *options) find(ctx context.Context) error {
	var err error
	if o.self, err = os.Executable(); err != nil {
		return err
	}
	for _, path := range []*string{&o.mesh, &o.versus, &o.versusHop} {
		if *path == "" {
			continue
		}
		if *path, err = filepath.Abs(*path); err != nil {
			return err
		}
		if _, err := os.Stat(*path); err != nil {
			return fmt.Errorf("find what is to be measured: %w; run: make build", err)
		}
	}
	if runtime.NumCPU() < 2 && slices.Contains(o.settings, string(pinned)) {
		o.settings = slices.DeleteFunc(slices.Clone(o.settings), func(s string) bool { return s == string(pinned) })
		o.absent = append(o.absent, "pinned is missing: it takes two CPUs")
	}
	leave := func(name string, reason error) {
		if !slices.Contains(o.peers, name) {
			return
		}
		o.peers = slices.DeleteFunc(slices.Clone(o.peers), func(p string) bool { return p == name })
		o.absent = append(o.absent, fmt.Sprintf("%s is missing: %v", name, reason))
	}
	if o.versus == "" && o.versusHop == "" {
		o.peers = slices.DeleteFunc(slices.Clone(o.peers), func(p string) bool { return p == versusName })
	}
	for name, program := range map[string]string{haproxyName: "haproxy", nginxName: "nginx", nghttpxName: "nghttpx"} {
		if _, err := rig.Find(program); err != nil {
			leave(name, err)
		}
	}
	if o.envoy == "" {
		if o.envoy, err = rig.Find("envoy"); err != nil {
			found, _ := filepath.Glob("bin/tools/envoy-*") // the pattern is right
			if len(found) == 0 {
				leave(envoyName, errors.New("it is neither in PATH nor in bin/tools; run: make bench, or name it with -envoy"))
				return nil
			}
			o.envoy = found[len(found)-1]
		}
	}
	if o.envoy, err = filepath.Abs(o.envoy); err != nil {
		return err
	}
	if harness.FirstLine(ctx, o.envoy, "--version") == harness.Unknown {
		leave(envoyName, fmt.Errorf("%s does not run here", o.envoy))
	}
	return nil
}

// has tells whether a scenario is measured.
func (o options) has(s scenario) bool {
	return slices.Contains(o.only, string(s)) || s == mutual && (slices.Contains(o.only, idle) || slices.Contains(o.only, mallocs))
}

// takes tells whether a peer takes part.
func (o options) takes(peer string) bool { return slices.Contains(o.peers, peer) }
