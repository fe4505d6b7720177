package traffic_test

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// members has the instances of each target.
type members []string

func (m members) Usable(target int) bool { return m[target] != "" }

func versions(names string) (all []traffic.Version) {
	for name := range strings.FieldsSeq(names) {
		all = append(all, traffic.Version{"version": name})
	}
	return all
}

// TestShift: where the requests go, by Decide and by Shares. An instance is VERSION or VERSION-TIER.
func TestShift(t *testing.T) {
	t.Parallel()
	const subsets = `subsets = { v0 = { version = "v0" }, v1 = { version = "v1" }, v2 = { version = "v2" }, v3 = { version = "v3" }, gold = { tier = "gold" } }` + "\n"
	const some = `match = { path_prefix = "/" }, `
	for _, c := range []struct {
		name, policy, rules, from, past, instances string
		percent                                    float64
		want                                       string
	}{
		{"no route", "", "", "v1", "", "v1 v2 v3", 25, "v1 75, v2 25"},
		{"default subset", `default_subset = "v1"`, "", "v0 v1", "", "v0 v1 v2", 25, "v1 75, v2 25"},
		{"the default is new already", `default_subset = "v2"`, `{` + some + `}`, "v1", "", "v1 v2", 5, "v1 95, v2 5"},
		{"the route is new already", "", `{ to = [{ subset = "v2" }] }`, "v1", "", "v1 v2", 5, "v1 95, v2 5"},
		{"canary by hand", "", `{ to = [{ subset = "v1", weight = 1 }, { subset = "v2", weight = 1 }] }`, "v0 v1", "", "v0 v1 v2", 0, "v1 100"},
		{"within a tier", "", `{ to = [{ subset = "gold" }] }`, "v1", "", "v1 v2 v1-gold v2-gold", 25, "v1-gold 75, v2-gold 25"},
		{"a tier without the new version", "", `{ to = [{ subset = "gold" }] }`, "v1", "", "v2 v1-gold", 25, "v1-gold 100"},
		{"testers", "", `{` + some + `to = [{ subset = "v2" }] }`, "v1", "", "v1 v2", 0, "v2 100"},
		{"back to an earlier version", "", `{` + some + `to = [{ subset = "v2" }] }`, "v3", "v2", "v2 v3", 5, "v2 5, v3 95"},
		{"another version by name", "", `{ to = [{ subset = "v1", weight = 4 }, { subset = "v3", weight = 1 }] }`, "v1", "", "v1 v2 v3", 25, "v1 60, v2 20, v3 20"},
		{"excepted", "", `{ name = "legacy", to = [{ subset = "v1" }] }`, "v1", "", "v1 v2", 100, "v1 100"},
		{"the route is a rollout behind", `default_subset = "v0"`, "", "v1", "v0", "v0 v1 v2", 25, "v1 75, v2 25"},
		{"new is empty", "", `{ strict = true }`, "v1", "", "v1 v3", 100, "v1 100"},
		{"both are gone", "", "", "v1", "", "v3", 100, "v3 100"},
		{"failover before a version without a share", `failover = [{ subset = "v0" }]`, "", "v1", "", "v0 v2", 0, "v0 100"},
		{"a waiting rollout's version before none", "", "", "v1", "", "v2", 0, "v2 100"},
		{"by the route of another service", "", `{ to = [{ service = "pay" }] }`, "v1", "", "v1 v2", 25, "v1 75, v2 25"},
	} {
		var s traffic.Specs
		var err error
		if c.policy+c.rules != "" {
			s = specs(t, "", c.rules)
			if s.Policy, err = parse[traffic.ServicePolicy](subsets + c.policy); err != nil {
				t.Fatal(err)
			}
		}
		s.Shift = &traffic.Shift{To: versions("v2")[0], From: versions(c.from), Past: versions(c.past), Percent: c.percent, Except: []string{"legacy"}}
		r := compile(t, s)
		in := make(members, len(r.Targets))
		for i, target := range r.Targets {
			for instance := range strings.FieldsSeq(c.instances) {
				version, tier, _ := strings.Cut(instance, "-")
				if target.Subset == "" || slices.Contains(s.Subsets("http")(map[string]string{"version": version, "tier": tier}), target.Subset) {
					in[i] += instance
				}
			}
		}
		const n = 20_000
		req, dice, drawn, told := traffic.Request{Method: "GET", Path: "/"}, rand.New(rand.NewPCG(1, 2)), map[string]float64{}, map[string]float64{}
		for range n {
			req.Random = dice.Uint64()
			choice, _ := r.Decide(&req, in)
			drawn[in[choice.Target]] += 100.0 / n
		}
		outcomes, _ := r.Outcomes(&req, in)
		for _, share := range r.Shares(outcomes, &req, in) {
			told[in[share.Target]] += share.Percent
		}
		var got []string
		for _, to := range slices.Sorted(maps.Keys(told)) {
			got = append(got, fmt.Sprintf("%s %.0f", to, told[to]))
		}
		if strings.Join(got, ", ") != c.want || !maps.EqualFunc(drawn, told, func(a, b float64) bool { return math.Abs(a-b) < 1 }) {
			t.Errorf("%s: told %v, drawn %v, want %s", c.name, told, drawn, c.want)
		}
	}
}

func TestRetiredVersionsAreOnlyInNamedSubsets(t *testing.T) {
	t.Parallel()

	var s traffic.Specs
	s.Policy.Subsets = map[string]map[string]string{"v1": {"version": "v1"}}
	s.Shift = &traffic.Shift{To: traffic.Version{"build": "7"}, From: versions("v1"), Retired: versions("v1"), Percent: 100}

	for _, c := range []struct{ version, build, want string }{
		{"v1", "6", "v1"},
		{"v1", "7", "@any @new v1 v1@any v1@new"},
		{"v3", "8", "@any v1@any"},
	} {
		got := strings.Join(s.Subsets("http")(map[string]string{"version": c.version, "build": c.build}), " ")
		if got != c.want {
			t.Errorf("version %s, build %s: in subsets %q, want %q", c.version, c.build, got, c.want)
		}
	}
}

func TestShiftMovesNobodyBack(t *testing.T) {
	s, onNew := specs(t, "", `{ sticky = { header = "X-User" } }`), map[int]bool{}
	for _, percent := range []float64{0, 1, 5, 25, 100} {
		s.Shift = &traffic.Shift{To: versions("v2")[0], Percent: percent}
		r, req := compile(t, s), &traffic.Request{Method: "GET"}
		for user := range 10_000 {
			req.Headers, req.Random = headers{"x-user": []byte(strconv.Itoa(user))}, rand.Uint64()
			if c, _ := r.Decide(req, empty(0)); r.Targets[c.Target].Subset == traffic.SuffixNew {
				onNew[user] = true
			} else if onNew[user] {
				t.Fatalf("at %v%%, user %d is back", percent, user)
			}
		}
		if allocs := testing.AllocsPerRun(100, func() { r.Decide(req, empty(0)) }); allocs > 0 || math.Abs(float64(len(onNew))/100-percent) > 1 {
			t.Errorf("at %v%%: %d users, %v allocations", percent, len(onNew), allocs)
		}
	}
}

func TestDrillSparesOthers(t *testing.T) {
	t.Parallel()
	end, s := time.Now(), specs(t, `failover = [{ service = "pay" }]`, "")
	s.Drill = &traffic.Injection{Drill: traffic.Drill{Fault: traffic.Fault{Reset: true}, From: traffic.Sources{"web"}}, End: end}
	for _, source := range []string{"web", "cron"} {
		lookup := func(n catalog.Name) traffic.Specs { return map[string]traffic.Specs{"api": s}[n.Name] }
		r, err := traffic.Compile(name("api"), "http", traffic.NewPlan(name(source), name("api"), "http", lookup))
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range r.Choices {
			want := source == "web" && r.Targets[c.Target].Service.Name == "api"
			if (c.FaultAt(end.Add(-1), 0) != nil) != want || c.FaultAt(end, 0) != nil {
				t.Errorf("%s to %v: want a fault before the end %v, and none at it", source, r.Targets[c.Target], want)
			}
		}
	}
}

func TestInvalidRollouts(t *testing.T) {
	t.Parallel()
	for body, want := range map[string]string{
		`steps = [5, 25]`:                  "but must be 100",
		`steps = [50, 50]`:                 "must increase",
		`steps = [0, 100]`:                 "between 0.01 and 100",
		`guards = []`:                      "cannot be []",
		`min_requests = 0`:                 "cannot be 0",
		`every = "0s"`:                     "cannot be",
		`every = "10ms"`:                   `between "1s"`,
		`from = { version = "v2" }`:        "matches the new version",
		`from = { version = "" }`:          "is empty",
		`guards = ["errors<1"]`:            "use a percentage",
		`guards = ["errors>1%"]`:           "specify a single threshold",
		`guards = ["p99<300"]`:             "use a duration",
		`guards = ["p99<old*0.5"]`:         "factor greater than 1",
		`guards = ["errors<1%,p99<300ms"]`: "specify a single threshold",

		"steps = [100]\nguards = [\"p99<old*2\"]": "add a step below 100",
	} {
		if _, err := parse[traffic.Rollout]("to = { version = \"v2\" }\n" + body); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", body, err, want)
		}
	}
}

func FuzzParseGuard(f *testing.F) {
	for _, text := range []string{"errors<1%", "p99.9 < 1.5s", "p50<old*1.5", "errors<old+0.5%", "p99<999999999m"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if g, err := traffic.ParseGuard(text); err == nil && (g.Quantile >= 1 || g.Factor+g.Offset <= 0) {
			t.Errorf("%q is %+v", text, g)
		}
	})
}

func FuzzParseFault(f *testing.F) {
	for text, want := range map[string]string{
		"abort 50%": "abort 503 50%", "abort 10 % 429": "abort 429 10%", "abort UNAVAILABLE": "abort unavailable 100%", "delay 1s reset 0.5%": "delay 1s reset 0.5%",
		"abort 50": "", "50%": "", "delay": "", "delay 5": "", "abort nan%": "", "reset abort": "", "abort 101%": "",
	} {
		if got, err := traffic.ParseFault(text); (err != nil) != (want == "") || err == nil && got.String() != want {
			f.Errorf("%q is %v, %v, want %q", text, got, err, want)
		}
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if fault, err := traffic.ParseFault(text); err == nil {
			if again, err := traffic.ParseFault(fault.String()); err != nil || again.String() != fault.String() {
				t.Errorf("%q is %v, and that is %v, %v", text, fault, again, err)
			}
		}
	})
}
