//go:build integration

// Package verdicts_test breaks calls in many ways at once, and checks that no command reports them as working.
package verdicts_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

// healthyCalls is the number of calls that each service completes before it breaks, so that every verdict starts out good.
const healthyCalls = 60

func TestVerdicts(t *testing.T) {
	t.Parallel()

	m := newSite(t)

	if output := m.output("explain", "web", "control-http"); strings.Contains(output, "✓") {
		t.Errorf("explain has a check mark before the first call:\n%s", output)
	}

	m.startCalls()
	for _, s := range m.services {
		check.Eventually(t, "calls to "+s.name+" succeed", func() bool { return s.succeeded.Load() >= healthyCalls })
	}
	m.awaitFlows(func(*service) string { return good })

	m.startFaults()
	m.awaitFlows(func(s *service) string { return s.want })

	// The deadlock took a minute to confirm, so no call has succeeded recently. From here on, each command gets only one chance.
	before := m.successes()

	m.checkHistory("flows", "--by", "edge")
	m.checkHistory("flows", "--by", "service")
	m.checkHistory("dependencies")
	m.checkTop("top", "--once", "--interval", "4s")
	m.checkTop("top", "--since", "30s")
	m.forEachService(m.checkExplain)
	m.checkMesh()
	m.checkRollouts()

	for i, count := range m.successes() {
		if s := m.services[i]; (count > before[i]) != (s.want == good) {
			t.Errorf("the callers of %s saw %d successes, which contradicts the expected verdict %s", s.name, count-before[i], s.want)
		}
	}
}

func (m *site) successes() []int64 {
	var counts []int64
	for _, s := range m.services {
		counts = append(counts, s.succeeded.Load())
	}

	return counts
}

// output returns everything that a command prints, whether or not it succeeds.
func (m *site) output(args ...string) string {
	result := m.Servers[0].Meshctl(args...)

	return result.Stdout + result.Stderr
}

// forEachService runs a few checks at a time, because each may have to wait for the frozen proxy.
func (m *site) forEachService(verify func(*service)) {
	for batch := range slices.Chunk(m.services, 6) {
		var checks sync.WaitGroup
		for _, s := range batch {
			checks.Go(func() { verify(s) })
		}
		checks.Wait()
	}
}

// rows returns a traffic report by destination. The web UI draws its marks from the same rows.
func (m *site) rows(args ...string) map[string]flow.Flow {
	var report flow.Report
	check.NoError(m.t, json.Unmarshal([]byte(m.Meshctl(append(args, "-o", "json")...)), &report))

	rows := map[string]flow.Flow{}
	for _, row := range report.Flows {
		rows[flow.Service(row.Destination).Name] = row
	}

	return rows
}

// awaitFlows waits until the last minute of each service's traffic has the expected verdict.
func (m *site) awaitFlows(expected func(*service) string) {
	check.Within(m.t, check.Timeout, "flows has the expected verdicts", func() string {
		<-time.After(2 * time.Second)
		rows := m.rows("flows", "--by", "edge", "--since", "1m")

		var wrong []string
		for _, s := range m.services {
			row, listed := rows[s.name]
			got := string(row.Verdict)

			switch {
			case !listed:
				got = noEvidence
			case got == good && expected(s) == invisible && strings.Contains(row.Evidence, "TCP"):
				got = invisible
			}

			if got != expected(s) {
				wrong = append(wrong, fmt.Sprintf("%s is %s (%s), want %s", s.name, got, row.Evidence, expected(s)))
			}
		}

		return strings.Join(wrong, "\n")
	})
}

// expect fails the test if a verdict is good about calls that the mesh can see failing, or if it isn't good about the control.
func (m *site) expect(s *service, command string, isGood bool, output string) {
	switch {
	case s.want == invisible && isGood && !strings.Contains(output, "TCP"):
		m.t.Errorf("%s doesn't say that it sees only the connections to %s:\n%s", command, s.name, output)
	case s.want != invisible && isGood != (s.want == good):
		m.t.Errorf("%s is wrong about %s, want %s:\n%s", command, s.name, s.want, output)
	}
}

// checkHistory checks a report whose time range also includes the healthy calls.
func (m *site) checkHistory(args ...string) {
	rows := m.rows(args...)

	for _, s := range m.services {
		m.expect(s, strings.Join(args, " "), rows[s.name].Verdict == good, rows[s.name].Evidence)
	}
}

func (m *site) checkTop(args ...string) {
	output := m.output(args...)

	lines := map[string]string{}
	for line := range strings.Lines(output) {
		name, _, _ := strings.Cut(line, " ")
		lines[name] = line
	}

	for _, s := range m.services {
		// top has no success rate for TCP.
		if perfect := strings.Contains(lines[s.name], "100.0%"); perfect != (s.name == "control-http") {
			m.t.Errorf("%q is wrong about %s: %s", args, s.name, lines[s.name])
		}
	}
}

func (m *site) checkExplain(s *service) {
	output := m.output("explain", "web", s.name)

	m.expect(s, "explain", strings.Contains(output, "✓"), output)

	if s.fault.breakHost == nil && strings.Contains(output, "cannot reach port") {
		m.t.Errorf("explain blames another host's firewall for %s:\n%s", s.name, output)
	}

	if s.want == bad && !strings.Contains(output, "✗") {
		m.t.Errorf("explain shows no failure for %s:\n%s", s.name, output)
	}
}

func (m *site) checkMesh() {
	// Every process on this host is healthy, but the calls to its services fail.
	for _, scope := range []string{"--all", "--node=shared"} {
		if output := m.output("check", scope); strings.Contains(output, "no problems") {
			m.t.Errorf("check %s found no problems:\n%s", scope, output)
		}
	}
}

// checkRollouts starts a canary release of every service. The control starts last, so the others have been evaluated when it passes.
func (m *site) checkRollouts() {
	for _, s := range slices.Backward(m.services) {
		output := m.output("rollout", s.name, "--to", "version=v2", "--steps", "50,100", "--every", "1h", "--guard", "errors<1%", "--min-requests", "20",
			"--allow-tcp")

		if s.protocol == "tcp" && !strings.Contains(output, "connections") {
			m.t.Errorf("the rollout of %s doesn't say what its guard can't see:\n%s", s.name, output)
		}
	}

	m.AwaitOutput("✓", "rollout", "status", "control-http")

	for _, s := range m.services[1:] {
		output := m.output("rollout", "status", s.name)

		if !strings.Contains(output, "version=v2") || strings.Contains(output, "✓") {
			m.t.Errorf("want a rollout of %s without a check mark:\n%s", s.name, output)
		}
	}
}
