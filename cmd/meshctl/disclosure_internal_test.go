package main

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// markPattern matches the names that team shop may not learn.
var markPattern = regexp.MustCompile(`hush-[a-z]+`)

// streamTime is how long a stream is read after it has started.
const streamTime = 1500 * time.Millisecond

// TestNoDisclosure checks that no response quotes what its reader may not read. It plants marked names in one team's
// resources, traffic and incidents, and searches everything that another team's token can read for them.
//
// The routes come from the server's route table, and the commands from the command tree. The test fails for a new
// route, parameter, command or resource kind until it has the input to try it with.
func TestNoDisclosure(t *testing.T) {
	t.Parallel()

	m := startSharedMesh(t)

	for _, kind := range client.Kinds() {
		items := check.Must(m.admin.List(t.Context(), kind, client.Selection{})).Items
		if !slices.ContainsFunc(items, func(item client.Item) bool { return markPattern.Match(item.Spec) }) {
			t.Errorf("no %s has a marked name: add one to %s", kind, infraManifest)
		}
	}

	probes := slices.Concat(routeProbes(m), commandProbes(m))
	results := runProbes(probes)
	t.Logf("ran %d requests and commands", len(probes))

	reportLeaks(t, probes, results)
	reportBlindSpots(t, probes, results, m.marks)

	// The limited token gets real responses, including those about the other team.
	for subject, text := range map[string]string{
		"GET /v1/alerts":         "errors/shop/api",
		"GET /v1/incidents/{id}": "errors/shop/api",
		"GET /v1/flows":          "/orders",
		"POST /v1/explain":       "hosts report problems with service infra/edge",
		"meshctl denials":        "/invoices",
		"meshctl diff":           "infra/edge",
		"meshctl explain":        "ALLOWED",
		"meshctl tap":            "shop/api",
		"meshctl top":            "infra/ledger",
	} {
		found := false
		for i, p := range probes {
			found = found || !p.asAdmin && p.subject == subject && strings.Contains(results[i].output, text)
		}

		if !found {
			t.Errorf("%s never showed %q to team shop", subject, text)
		}
	}
}

// A probe is one request or command.
type probe struct {
	// subject is the route or command that the probe covers.
	subject string
	// input is everything that the probe sends. A response may repeat the marks in it.
	input string
	// asAdmin is true for a control, which shows that the marks are there to be found.
	asAdmin bool
	// waits is true for a probe that spends most of its time waiting.
	waits bool
	run   func() probeResult
}

type probeResult struct {
	output  string
	outcome outcome
}

type outcome int

const (
	failed outcome = iota
	denied
	succeeded
)

func runProbes(probes []probe) []probeResult {
	var (
		quick, waiting errgroup.Group
		both           sync.WaitGroup
	)

	quick.SetLimit(4)
	waiting.SetLimit(32) // below the limit on one token's streams

	results := make([]probeResult, len(probes))
	for waits, group := range map[bool]*errgroup.Group{false: &quick, true: &waiting} {
		both.Go(func() {
			for i, p := range probes {
				if p.waits == waits {
					group.Go(func() error {
						results[i] = p.run()
						return nil
					})
				}
			}

			_ = group.Wait() // no probe returns an error
		})
	}

	both.Wait()

	return results
}

// revealedMarks returns the marks in an output that weren't in the input, each with the text around it.
func revealedMarks(input, output string) map[string]string {
	const margin = 120

	known := markPattern.FindAllString(input, -1)
	revealed := map[string]string{}

	for _, at := range markPattern.FindAllStringIndex(output, -1) {
		if mark := output[at[0]:at[1]]; !slices.Contains(known, mark) {
			revealed[mark] = output[max(at[0]-margin, 0):min(at[1]+margin, len(output))]
		}
	}

	return revealed
}

// reportLeaks reports each mark that team shop saw, once for each route or command.
func reportLeaks(t *testing.T, probes []probe, results []probeResult) {
	t.Helper()

	reported := map[[2]string]bool{}

	for i, p := range probes {
		if p.asAdmin {
			continue
		}

		for mark, text := range revealedMarks(p.input, results[i].output) {
			if key := [2]string{p.subject, mark}; !reported[key] {
				reported[key] = true
				t.Errorf("%s reveals %s: %q", p.input, mark, text)
			}
		}
	}
}

// reportBlindSpots fails the test if it could have missed a leak: if the admin didn't see a mark either, or if a route
// or command failed for reasons other than permissions.
func reportBlindSpots(t *testing.T, probes []probe, results []probeResult, marks []string) {
	t.Helper()

	seen := map[string]string{}
	best := map[string]probeResult{}

	for i, p := range probes {
		subject := fmt.Sprintf("%s (admin: %t)", p.subject, p.asAdmin)
		if results[i].outcome >= best[subject].outcome {
			best[subject] = results[i]
		}

		if p.asAdmin {
			maps.Copy(seen, revealedMarks(p.input, results[i].output))
		}
	}

	for _, subject := range slices.Sorted(maps.Keys(best)) {
		if result := best[subject]; result.outcome == failed {
			t.Errorf("%s never worked: %s", subject, strings.TrimSpace(result.output))
		}
	}

	for _, mark := range slices.Compact(slices.Sorted(slices.Values(marks))) {
		if seen[mark] == "" {
			t.Errorf("even the admin didn't see %s", mark)
		}
	}
}

// knownServices returns the services that probes ask about. The last one is a typo, which invites a suggestion.
func knownServices() []string {
	return []string{"shop/api", "infra/ledger", "infra/edge", "infra/vault", "infra/hush-db", "infra/hush-dc"}
}

// knownCalls returns the calls that probes ask about, as "SOURCE DESTINATION [METHOD PATH]".
func knownCalls() []string {
	return []string{
		"shop/web shop/api",
		"shop/api infra/ledger",
		"shop/api infra/ledger GET /entries",
		"shop/api infra/ledger GET /admin",
		"shop/web infra/ledger",
		"shop/web infra/guarded GET /",
		"shop/web infra/edge",
		"shop/web infra/vault",
		"shop/web infra/archive",
		"shop/web infra/outside",
		"shop/web infra/hush-dc",
		"shop/web hush-namespacf/api",
		"shop/web hush-peeq:shop/api",
		"infra/edge shop/api",
		"infra/ledger shop/api",
		"infra/vault shop/api",
		"infra/billing shop/api",
		"infra/ledger infra/vault",
	}
}
