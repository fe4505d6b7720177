package consulimport_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestVerifyAgreesWithEveryPair compares Verify, which groups sources, with a walk over all pairs.
func TestVerifyAgreesWithEveryPair(t *testing.T) {
	t.Parallel()
	onlyDecisions := cmpopts.IgnoreFields(consulimport.Verdict{}, "Match", "Outcomes", "Calls", "Unknowns", "Accepted", "NotFound")
	type object = map[string]any
	for seed := range check.Quick[uint64](10, 60) {
		random := rand.New(rand.NewPCG(seed, 0))
		pick := func(all ...string) string { return all[random.IntN(len(all))] }
		name := func() (namespace, service string) {
			if namespace = pick("default", "default", "shop", "shop", "*"); namespace == "*" {
				return "*", "*"
			}
			return namespace, pick("a", "b", "c", "d", "e", "f", "g", "h", "*", "*")
		}
		var text strings.Builder
		seen := map[string]bool{}
		for range 25 {
			i := object{"Action": pick("allow", "deny")}
			i["SourceNS"], i["SourceName"] = name()
			i["DestinationNS"], i["DestinationName"] = name()
			key := fmt.Sprintln(i["SourceNS"], i["SourceName"], i["DestinationNS"], i["DestinationName"])
			if i["DestinationName"] != "*" && random.IntN(4) == 0 {
				i["Permissions"] = []object{{"Action": i["Action"], "HTTP": object{"PathPrefix": "/v1/"}}}
				delete(i, "Action")
			}
			if !seen[key] {
				seen[key] = true
				consultest.Check(t, json.NewEncoder(&text).Encode(i))
			}
		}
		_, result, err := sample(pick("allow", "deny"), text.String()).Import(t)
		consultest.Check(t, err)
		// Edit the manifests, so that the two sides differ.
		specs := slices.DeleteFunc(consulimport.Specs(result.Resources), func(any) bool { return random.IntN(8) == 0 })
		specs = append(specs,
			intentions.Label{Name: "l", Services: []string{pick("a", "b", "shop/*"), pick("shop/c", "z")}},
			intentions.Intention{Source: "label:l", Destination: pick("a", "shop/*", "*"), Action: intentions.Action(pick("allow", "deny"))})

		want := consulimport.Verdict{Differences: []consulimport.Decision{}}
		pairs := map[string]bool{}
		consultest.Check(t, result.Decide(specs, func(d consulimport.Decision) {
			want.Requests++
			pairs[d.Source.String()+" "+d.Destination.String()] = true
			switch n := len(want.Differences); {
			case d.Consul == d.Mesh:
			case n == 0 || want.Differences[n-1].Source != d.Source || want.Differences[n-1].Destination != d.Destination:
				want.Differences = append(want.Differences, d)
			case d.Mesh == consulimport.Allow && want.Differences[n-1].Mesh == consulimport.Deny:
				want.Differences[n-1] = d
			}
		}))
		want.Pairs, want.Different = len(pairs), len(want.Differences)
		got, err := result.Verify(specs)
		consultest.Check(t, err)
		if diff := cmp.Diff(want, got, onlyDecisions); diff != "" {
			t.Fatalf("seed %d (-all pairs +Verify):\n%s", seed, diff)
		}
	}
}

// TestWorkGrowsWithTheInput counts allocated bytes, which don't depend on how busy the machine is.
// It doesn't run in parallel because the count is the whole process's.
func TestWorkGrowsWithTheInput(t *testing.T) {
	const entry = `{"Kind": "service-intentions", "Name": %q, "Sources": [{"Name": "s%d", "Action": "allow"}]}`
	for shape, tt := range map[string]struct {
		head string
		item func(i int) string
	}{
		"intentions": {"", func(i int) string { return fmt.Sprintf(entry, fmt.Sprint("d", i), i) }},
		"intentions to a wildcard": {"", func(i int) string {
			return fmt.Sprintf(entry+`{"SourceName": "w%[2]d", "DestinationName": "*", "Action": "allow"}`, fmt.Sprint("d", i), i)
		}},
		"virtual services": {"", func(i int) string {
			return fmt.Sprintf(entry+`{"SourceName": "w%[2]d", "DestinationName": "*", "Action": "allow"}
				{"Kind": "service-resolver", "Name": "v%[2]d", "Redirect": {"Service": %[1]q}}`, fmt.Sprint("d", i), i)
		}},
		"callers and instances of one virtual service": {
			`{"Kind": "service-resolver", "Name": "v", "Redirect": {"Service": "api"}}`, func(i int) string {
				return fmt.Sprintf(`{"SourceName": "s%d", "DestinationName": "api", "Action": "allow"}
					{"service": {"name": "api", "id": "i%[1]d", "port": %d}}`, i, 1000+i)
			},
		},
		"repeated blocks": {toAPI + "\n", func(i int) string { return fmt.Sprintf("Sources { Name = \"s%d\", Action = \"allow\" }\n", i) }},
		"services of one host": {"", func(i int) string {
			return fmt.Sprintf(`{"service": {"name": "s%d", "port": %d}, "check": {"name": "c", "service_id": "s%[1]d", "ttl": "10s"}}`, i, 1000+i)
		}},
		"ACL policies": {"", func(i int) string {
			return fmt.Sprintf(`{"Name": "p%d", "Rules": "service \"s%[1]d\" { policy = \"write\" } service_prefix \"\" { policy = \"read\" }"}`, i)
		}},
	} {
		allocated := func(n int) uint64 {
			text := []string{tt.head}
			for i := range n {
				text = append(text, tt.item(i))
			}
			input := sample("deny", strings.Join(text, ""))
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			_, result, err := input.Import(t)
			consultest.Check(t, err)
			_, err = result.Verify(consulimport.Specs(result.Resources))
			consultest.Check(t, err)
			runtime.ReadMemStats(&after)
			return after.TotalAlloc - before.TotalAlloc
		}
		size := check.Quick(50, 150)
		if small, large := allocated(size), allocated(10*size); large > 15*small {
			t.Errorf("%s: 10 times the input allocates %d times as much", shape, large/small)
		}
	}
}

// TestVerifyingARouterIsLinear gives each target its own callers, so that no two callers are alike.
// It doesn't run in parallel because the count is the whole process's.
func TestVerifyingARouterIsLinear(t *testing.T) {
	allocated := func(routes int) uint64 {
		var text strings.Builder
		text.WriteString(`{"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}`)

		var list []string
		for i := range routes {
			fmt.Fprintf(&text, `{"Kind": "service-intentions", "Name": "d%d",
				"Sources": [{"Name": "s%[1]d", "Action": "allow"}, {"Name": "s%d", "Action": "allow"}]}`, i, i+1)
			list = append(list, fmt.Sprintf(`{"Match": {"HTTP": {"PathPrefix": "/d%d/"}}, "Destination": {"Service": "d%[1]d"}}`, i))
		}
		fmt.Fprintf(&text, `{"Kind": "service-router", "Name": "api", "Routes": [%s]}`, strings.Join(list, ","))

		_, result, err := sample("deny", text.String()).Import(t)
		consultest.Check(t, err)

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		verdict, err := result.Verify(consulimport.Specs(result.Resources))
		consultest.Check(t, err)
		runtime.ReadMemStats(&after)

		if len(verdict.Outcomes) > 0 {
			t.Errorf("%d routes: outcomes differ, such as %v", routes, verdict.Outcomes[0].Row())
		}
		return after.TotalAlloc - before.TotalAlloc
	}

	if small, large := allocated(12), allocated(120); large > 15*small {
		t.Errorf("10 times the routes allocate %d times as much", large/small)
	}
}

// TestSharedSplitters has 12^7 paths through 84 splitters. Walking each one would never finish.
func TestSharedSplitters(t *testing.T) {
	t.Parallel()
	var text strings.Builder
	for level := range 7 {
		for i := range 12 {
			splits := []string{fmt.Sprintf(`{"Weight": 12, "Service": "s%d-0"}`, level+1)}
			for next := 1; next < 12; next++ {
				splits = append(splits, fmt.Sprintf(`{"Weight": 8, "Service": "s%d-%d"}`, level+1, next))
			}
			fmt.Fprintf(&text, `{"Kind": "service-splitter", "Name": "s%d-%d", "Splits": [%s]}`, level, i, strings.Join(splits, ","))
		}
	}
	_, result, err := sample("deny", text.String()).Import(t)
	consultest.Check(t, err)
	routes := 0
	for _, r := range result.Resources {
		if r.Kind == "route" {
			routes++
		}
	}
	if routes != 84 {
		t.Errorf("%d routes, want 84; notes: %v", routes, result.Notes)
	}
}
