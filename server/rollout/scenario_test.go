package rollout_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/txtar"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/rollout"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

var update = flag.Bool("update", false, "rewrite the outputs in testdata")

// conduct is how a version answers.
type conduct struct {
	errors       float64
	latency      time.Duration
	clientErrors float64
}

// pending is a group of requests that were sent at the same time.
type pending struct {
	count    int
	since    time.Time
	longPoll bool
	// overlapping requests replace each other, so they are always overdue and never stuck.
	overlapping bool
}

func (p pending) at(now time.Time) (sum flow.Waiting) {
	if p.overlapping {
		p.since = now.Add(-flow.OverdueAfter)
	}

	for range p.count {
		sum.Add(flow.WaitingRequest(now.Sub(p.since), now.Sub(p.since), !p.longPoll))
	}

	return sum
}

// A world is a service with simulated callers. testdata/scenarios.txtar lists its commands.
type world struct {
	rollout.Machine
	observed rollout.Observation
	specs    traffic.Specs
	dice     *rand.Rand
	rate     int
	conducts map[string]conduct
	seconds  []rollout.Window
	// pending holds each version's requests that get no response.
	pending map[string]pending
}

func newWorld(seed uint64) *world {
	w := &world{observed: rollout.Observation{Now: time.Unix(0, 0)}, dice: rand.New(rand.NewPCG(seed, 1)), rate: 200, conducts: map[string]conduct{}}
	w.pending = map[string]pending{}
	for _, line := range []string{"instances v1 v2", "old 0% 20ms", "new 0% 20ms"} {
		w.do(line)
	}
	return w
}

func decode[T any](body string) (v T) {
	err := manifest.DecodeConfig("x.hcl", []byte("name = \"api\"\n"+strings.ReplaceAll(body, ";", "\n")), &v)
	return check.Must(v, err)
}

// parseInstance parses VERSION[-ID][:CONDITION]. The ID defaults to the version.
func parseInstance(text string) rollout.Instance {
	name, condition, _ := strings.Cut(text, ":")
	version, id, named := strings.Cut(name, "-")
	if !named {
		id = version
	}

	meta := map[string]string{"version": version}
	if condition == "updated" {
		meta["nomad_job_version"] = "2"
	} else if job, ok := strings.CutPrefix(condition, "job"); ok {
		meta["nomad_job_version"] = job
	}

	return rollout.Instance{
		ID: id, Meta: meta, Healthy: condition != "down" && condition != "draining",
		Stale: condition == "stale", Draining: condition == "draining", Ejected: condition == "ejected",
	}
}

// do runs a command, and returns what it has caused.
func (w *world) do(line string) (out []string) {
	var err error
	command, rest, _ := strings.Cut(line, " ")
	args, told, user := strings.Fields(rest), w.Newest(), w.observed
	user.By, user.Ports = "ann", w.specs.Service.Ports
	switch command {
	case "instances":
		w.observed.Instances = nil
		for _, arg := range args {
			w.observed.Instances = append(w.observed.Instances, parseInstance(arg))
		}
	case "rebooting":
		w.observed.Rebooting = nil
		if rest == "yes" {
			w.observed.Rebooting = []string{""} // the node of every instance
		}
	case "downgrade": // release 0.7.0 drops these fields when it saves a rollout
		w.MustSeeErrors, w.LosersRetired, w.Retired, w.Standbys = false, false, nil, nil
	case "retired":
		out = append(out, fmt.Sprint(w.Retired))
	case "old", "new":
		percent := func(text string) float64 { return check.Must(strconv.ParseFloat(strings.TrimSuffix(text, "%"), 64)) }
		args = append(args, "0%")
		w.conducts[command] = conduct{percent(args[0]), check.Must(time.ParseDuration(args[1])), percent(args[2])}
	case "hang", "poll":
		w.pending[args[0]] = pending{count: check.Must(strconv.Atoi(args[1])), since: w.observed.Now, longPoll: command == "poll"}
	case "overlap":
		w.pending[args[0]] = pending{count: check.Must(strconv.Atoi(args[1])), overlapping: true}
	case "ports":
		w.specs.Service.Ports = nil
		for i, protocol := range args {
			w.specs.Service.Ports = append(w.specs.Service.Ports, catalog.ServicePort{Name: fmt.Sprint("p", i), Protocol: catalog.Protocol(protocol)})
		}
	case "verdict":
		out = w.verdicts()
	case "rate":
		w.rate = check.Must(strconv.Atoi(rest))
	case "silent":
		w.observed.Silent = args
	case "route":
		w.specs.Policy = decode[traffic.ServicePolicy](`subsets = { v0 = { version = "v0" }, v1 = { version = "v1" }, v2 = { version = "v2" } }`)
		w.specs.Route = decode[traffic.Route]("rules = [" + rest + "]")
	case "apply":
		before := w.Machine
		if err = w.Apply(decode[traffic.Rollout](fmt.Sprintf("to = { version = %q };%s", args[0], strings.Join(args[1:], " "))), w.specs, user); err == nil {
			found := w.Review(w.specs, user.Instances)
			if len(found.Errors) > 0 {
				w.Machine = before
				return []string{"error: " + found.Errors[0].Error()}
			}
			for _, f := range found.Warnings {
				out = append(out, "warning: "+f.Error())
			}
		}
	case "run":
		for range check.Must(time.ParseDuration(rest)) / time.Second {
			w.tick(time.Second)
		}
	case "outage":
		stored := check.Must(json.Marshal(w.Progress))
		w.Progress = check.Must(state.Progresses.Read(w.Spec.Ref(), stored))
		w.tick(check.Must(time.ParseDuration(rest)))
	case "status":
		out = append(out, fmt.Sprintf("%s, %v%%, step %d of %d, watched %s, from %s", w.State, w.Percent, w.Step, w.Steps, w.Watched, w.Old()))
	case "evidence":
		out = append(out, fmt.Sprintf("watched %s, %d requests", w.Watched, w.Requests))
	case "pause", "resume", "promote", "undo":
		req := client.SteerRequest{Full: rest == "full"}
		if len(args) == 2 {
			req.At = new(check.Must(strconv.ParseFloat(args[1], 64)))
		}
		err = w.Steer(client.RolloutAction(command), req, user)
	default:
		panic("no command: " + line)
	}
	if err != nil {
		out = append(out, err.Error())
	}
	for _, t := range w.Log {
		if t.Number > told {
			out = append(out, fmt.Sprintf("%s %s", t.At.Format(time.TimeOnly), t))
		}
	}
	return out
}

func (w *world) verdicts() []string {
	status := rollout.Status(w.Progress, w.specs.Service)

	lines := []string{fmt.Sprintf("%s, %s (%s)", status.Verdict, status.State, status.Reason)}
	for _, guard := range status.Guards {
		lines = append(lines, fmt.Sprintf("%s: %s, %s: %s", guard.Guard, guard.Verdict, guard.Result, guard.Text))
	}
	if status.GuardLimit != "" {
		lines = append(lines, status.GuardLimit)
	}

	return lines
}

// tick sends the requests of one second, and lets the machine look.
func (w *world) tick(elapsed time.Duration) {
	var second rollout.Window
	ports := w.specs.Service.Ports
	for i := range w.rate {
		to, c := &second.Old, w.conducts["old"]
		if 100*w.dice.Float64() < w.Percent {
			to, c = &second.New, w.conducts["new"]
		}
		if to.Calls++; 100*w.dice.Float64() < c.errors {
			to.Errors++
		} else if c.clientErrors > 0 && 100*w.dice.Float64() < c.clientErrors {
			to.ClientErrors++
		}
		if len(ports) > 0 && !ports[i%len(ports)].Protocol.HTTP() {
			to.Connections++
		} else if c.latency > 0 {
			to.Latency.Observe(time.Duration(float64(c.latency)*(1-w.dice.Float64()/4)), 1)
		}
	}
	w.seconds, w.observed.Now = append(w.seconds, second), w.observed.Now.Add(elapsed)
	s, age := w.observed, min(len(w.seconds), int(w.observed.Now.Sub(w.StepBegun).Seconds()))
	s.Elapsed, s.Windows = elapsed, []rollout.Window{w.last(min(age, 10)), w.last(min(age, 60))}
	if w.NeedsStep(s.Windows[1]) {
		s.Windows = append(s.Windows, w.last(age))
	}
	w.Tick(s)
}

func (w *world) last(seconds int) (sum rollout.Window) {
	add := func(to *state.Tally, t state.Tally) {
		to.Calls, to.Errors, to.ClientErrors = to.Calls+t.Calls, to.Errors+t.Errors, to.ClientErrors+t.ClientErrors
		to.Connections += t.Connections
		to.Latency.Add(t.Latency)
	}
	for _, s := range w.seconds[len(w.seconds)-seconds:] {
		add(&sum.Old, s.Old)
		add(&sum.New, s.New)
	}
	sum.OldWaiting = w.pending["old"].at(w.observed.Now)
	sum.NewWaiting = w.pending["new"].at(w.observed.Now)
	return sum
}

func TestScenarios(t *testing.T) {
	t.Parallel()
	const path = "testdata/scenarios.txtar"
	archive := check.Must(txtar.ParseFile(path))
	for i, f := range archive.Files {
		w := newWorld(1)
		var got []byte
		for line := range strings.Lines(string(f.Data)) {
			if strings.HasPrefix(line, " ") {
				continue
			}
			got = append(got, line...)
			for _, out := range w.do(strings.TrimSpace(line)) {
				got = fmt.Appendln(got, "   ", out)
			}
		}
		if diff := cmp.Diff(string(f.Data), string(got)); diff != "" && !*update {
			t.Errorf("%s: -want +got\n%s", f.Name, diff)
		}
		archive.Files[i].Data = got
	}
	if *update {
		if err := os.WriteFile(path, txtar.Format(archive), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// TestChance: noise returns no version that is as good as the old one, and lets no bad one through.
func TestChance(t *testing.T) {
	t.Parallel()
	rounds := 40
	if testing.Short() {
		rounds = 8
	}

	for _, c := range []struct {
		old, fresh string
		want       traffic.Phase
	}{{"0.5%", "0.5%", traffic.Done}, {"0.5%", "3%", traffic.Returned}, {"10%", "10%", traffic.Held}} {
		ends := map[traffic.Phase]int{}
		for seed := range uint64(rounds) {
			w := newWorld(seed)
			for _, line := range []string{"old " + c.old + " 0s", "new " + c.fresh + " 0s", `apply v2 every = "1m"`, "run 10m"} {
				w.do(line)
			}
			ends[w.State]++
		}
		if t.Logf("old %s, new %s: %v", c.old, c.fresh, ends); ends[c.want] != rounds {
			t.Errorf("want all %s", c.want)
		}
	}
}

// TestNeverJumps: whatever happens, the share rises by one step at a time, and not by itself while paused or over.
func TestNeverJumps(t *testing.T) {
	t.Parallel()
	commands := []string{
		"run 1s", "run 1s", "run 1s", "outage 9h", "pause", "resume", "resume", "promote", "undo", "silent vm", "silent", "new 50% 20ms", "new 0% 20ms",
		"instances v1 v2", "instances v1 v2", "instances v1", "instances v2", `apply v2 every = "2s"; min_requests = 1`,
	}
	w, shares := newWorld(1), []float64{0, 1, 5, 25, 100}
	w.do(commands[len(commands)-1])
	for range 5000 {
		before, line := w.RolloutStatus, commands[w.dice.IntN(len(commands))]
		w.do(line)
		most := 1
		if line != "promote" && line != "resume" && (before.State == traffic.Paused || before.State.Over()) {
			most = 0
		}
		if rise := slices.Index(shares, w.Percent) - slices.Index(shares, before.Percent); rise > most || rise < 0 && w.State != traffic.Returned {
			t.Fatalf("%s: from %s at %v%% to %s at %v%%", line, before.State, before.Percent, w.State, w.Percent)
		}
	}
}
