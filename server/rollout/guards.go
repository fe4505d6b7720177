package rollout

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// certainty is the log odds at which a difference counts as significant. It is about 8,000 to 1, because a step is evaluated hundreds
	// of times.
	certainty = 9
	// earlyFailAttempts is the number of bad attempts at which a guard is evaluated without waiting for the minimum number of requests.
	earlyFailAttempts = 10
	// minOldAttempts is the minimum number of attempts on the old version for a comparison.
	minOldAttempts = 10
	// worseFactor is the factor by which the new version must exceed an old version that also violates the guard.
	worseFactor = 1.5
	// minLatencyDelta is the smallest latency difference between versions that counts. Anything less comes from host placement.
	minLatencyDelta = time.Millisecond
	// builtinGuard catches a version that rejects most of the requests that the old one accepts, such as a build without its routes.
	builtinGuard = "4xx<old+50%"
	// builtinErrorsGuard applies unless the spec has its own guard for errors. A version that fails fast passes any other guard.
	builtinErrorsGuard = "errors<old+1%"
)

// cannotSeeErrors ends the explanation of why a rollout of TCP traffic doesn't run.
const cannotSeeErrors = `so the guards cannot see failed requests: if the service speaks HTTP, set protocol = "http" in its definition ` +
	`(in proxy.config for Consul Connect); otherwise, allow TCP traffic to guard only its connections (use --allow-tcp in meshctl, or allow_tcp = true in a file)`

// blindPorts explains why the rollout can't start on a service with these ports, or returns "" if it can.
func (m *Machine) blindPorts(ports []catalog.ServicePort) string {
	opaque := describeOpaquePorts(ports)
	if m.Spec.AllowTCP || opaque == "" {
		return ""
	}

	return "the service has " + opaque + ", " + cannotSeeErrors
}

// seesOnlyConnections reports whether most calls are connections that the operator hasn't accepted as evidence. A few, such
// as a TCP probe of an auto port, don't count against the requests next to them.
func (m *Machine) seesOnlyConnections() bool {
	if !m.MustSeeErrors || m.Spec.AllowTCP {
		return false
	}

	calls, connections := m.NewFigures.Requests, m.NewFigures.Connections
	if calls < m.least() {
		calls += m.OldFigures.Requests
		connections += m.OldFigures.Connections
	}

	return 2*connections > calls
}

// guards returns the guards that the new version must meet.
func (m *Machine) guards() []string {
	if !m.MustSeeErrors || slices.ContainsFunc(m.Spec.Guards, checksErrors) {
		return m.Spec.Guards
	}

	return append(slices.Clone(m.Spec.Guards), builtinErrorsGuard)
}

func checksErrors(text string) bool {
	guard, err := traffic.ParseGuard(text)

	return err == nil && guard.Quantile == 0 && !guard.ClientErrors
}

// A Window holds the request statistics of the old and new versions over the same period.
type Window struct {
	Old, New state.Tally
	// OldWaiting and NewWaiting are the requests that still had no response at the end of the period.
	OldWaiting, NewWaiting flow.Waiting
}

func (m *Machine) least() uint64 { return uint64(max(m.Spec.MinRequests, 1)) }

// NeedsStep reports whether the next Tick needs statistics for the whole step in addition to its last minute. It does at the end of a step,
// so that a lucky minute doesn't let a bad version through.
func (m *Machine) NeedsStep(minute Window) bool {
	return minute.New.Calls < m.least() || m.Watched.Std()+maxElapsed >= m.Spec.Every.Std()
}

// judge evaluates the guards. Any window can fail a guard, so that a long healthy period doesn't hide a new problem. Only the last minute
// can pass a guard or, if that has too few attempts, the whole step.
func (m *Machine) judge(windows []Window) {
	if len(windows) == 0 {
		windows = []Window{{}}
	}
	passing := len(windows) - 1
	m.Requests = max(m.Requests, windows[passing].New.Calls)
	if passing > 1 && windows[1].New.Calls >= m.least() {
		passing = 1
	}
	shown := windows[passing]
	if m.Percent < 100 && shown.Old.Calls >= min(minOldAttempts, m.Baseline.Calls) {
		m.Baseline = shown.Old
	}
	for i, w := range slices.Backward(windows) {
		var verdicts []traffic.Verdict
		if w.Old.Calls < minOldAttempts || m.Percent == 100 {
			w.Old = m.Baseline
		} else if v, failed := m.checkBuiltin(w); failed {
			verdicts = append(verdicts, v)
		}
		for _, text := range m.guards() {
			verdicts = append(verdicts, w.verdict(text, m.Requests >= m.least()))
		}
		failed := slices.ContainsFunc(verdicts, func(v traffic.Verdict) bool { return v.Result == traffic.Fail })
		if failed || i == passing {
			for n := range verdicts {
				verdicts[n] = w.withWaiting(verdicts[n])
			}

			m.Guards, m.OldFigures, m.NewFigures = verdicts, figures(w.Old), figures(w.New)
		}
		if failed {
			return
		}
	}
}

// checkBuiltin evaluates builtinGuard, unless the spec has its own guard for 4xx responses. Clients can cause those at any time, so w
// must cover the same period for both versions.
func (m *Machine) checkBuiltin(w Window) (v traffic.Verdict, failed bool) {
	for _, text := range m.Spec.Guards {
		if g, _ := traffic.ParseGuard(text); g.ClientErrors {
			return v, false
		}
	}
	v = w.verdict(builtinGuard, m.Requests >= m.least())
	v.Text += "; this guard applies unless the rollout has its own 4xx guard"
	return v, v.Result == traffic.Fail
}

func (w Window) verdict(text string, enough bool) traffic.Verdict {
	v := traffic.Verdict{Guard: text, Result: traffic.Unclear, Verdict: client.VerdictNoEvidence}
	g, err := traffic.ParseGuard(text)
	if err != nil {
		v.Text = "this server cannot parse the guard"
		return v
	}
	t := w.errors(g)
	if g.Quantile > 0 {
		t = w.latency(g)
	}
	switch v.Text = t.text; {
	case w.New.Calls == 0:
		v.Text = "no call to the new version has completed"
	case t.new.of == 0:
		v.Text = "latency is not measured for TCP connections: remove this guard"
	case g.Factor > 0 && g.Quantile > 0 && t.old.of == 0:
		v.Text += "; no baseline to compare with"
	case t.new.rate() >= t.allowed && t.new.against(t.allowed) > certainty && t.worse && (enough || t.new.bad >= earlyFailAttempts):
		v.Result = traffic.Fail
		v.Verdict = client.VerdictBad
	case !enough:
		v.Text += "; too few requests to evaluate"
	case t.within:
		v.Result = traffic.Pass
		if requestsSucceeded(w.New) {
			v.Verdict = client.VerdictGood
		} else {
			v.Text += "; no evidence that requests succeed"
		}
	case t.old.rate() >= t.allowed:
		v.Text += "; the old version also violates this guard"
		v.Verdict = client.VerdictBad
	default:
		v.Text += "; the result is inconclusive"
	}
	return v
}

// A trial expresses any guard as a count. For example, p99<300ms allows 1% of attempts to take longer.
type trial struct {
	old, new sample
	allowed  float64
	// within means that the new version meets the bound, and worse that it is significantly worse than the old one.
	within, worse bool
	text          string
}

func (w Window) errors(g traffic.Guard) trial {
	t := trial{old: sample{float64(w.Old.Errors), float64(w.Old.Calls)}, new: sample{float64(w.New.Errors), float64(w.New.Calls)}}
	// Clients may cancel for their own reasons. If they do so more often on the new version, that version is hanging.
	old, fresh := sample{float64(w.Old.Abandoned), t.old.of}, sample{float64(w.New.Abandoned), t.new.of}
	if g.ClientErrors {
		t.old.bad, t.new.bad = float64(w.Old.ClientErrors), float64(w.New.ClientErrors)
	} else if fresh.rate() > worseFactor*old.rate() && fresh.exceeds(old) {
		t.old.bad, t.new.bad, t.text = t.old.bad+old.bad, t.new.bad+fresh.bad, ", including requests that clients canceled"
	}
	t.allowed = g.Factor*t.old.rate() + g.Offset
	t.within = t.new.rate() < t.allowed
	t.worse = t.new.exceeds(t.old) && (t.old.rate() < t.allowed || t.new.rate() > worseFactor*t.old.rate())
	t.text = fmt.Sprintf("new version %s, old version %s", describeFailures(t.new, w.New), describeFailures(t.old, w.Old)) + t.text
	return t
}

// describeFailures gives no rate for connections, because it would be mistaken for the error rate of the requests inside them.
func describeFailures(failures sample, t state.Tally) string {
	switch {
	case t.Calls == 0:
		return "had no calls"
	case t.Connections == t.Calls:
		return fmt.Sprintf("failed %.0f of %d TCP connections", failures.bad, t.Calls)
	case t.Connections > 0:
		return fmt.Sprintf("failed %.0f of %d calls (%d were TCP connections)", failures.bad, t.Calls, t.Connections)
	default:
		return fmt.Sprintf("%.3g%% of %d calls", 100*failures.rate(), t.Calls)
	}
}

func (w Window) latency(g traffic.Guard) trial {
	was, is := w.Old.Latency.Quantile(g.Quantile), w.New.Latency.Quantile(g.Quantile)
	limit := time.Duration(min(g.Factor*was.Seconds()+g.Offset, time.Hour.Seconds()) * float64(time.Second))
	if g.Factor > 0 {
		limit = max(limit, was+minLatencyDelta)
	}
	t := trial{old: slower(w.Old, limit), new: slower(w.New, limit), allowed: 1 - g.Quantile, within: is < limit}
	if was >= limit {
		limit = time.Duration(worseFactor * float64(was))
	}
	t.worse = is >= limit && slower(w.New, limit).exceeds(slower(w.Old, limit))
	t.text = fmt.Sprintf("new version %vms over %d calls, old version %vms over %d calls", milliseconds(is), w.New.Calls, milliseconds(was), w.Old.Calls)
	return t
}

// A sample is a number of bad attempts out of a total.
type sample struct{ bad, of float64 }

// slower counts the attempts that certainly took longer than limit.
func slower(t state.Tally, limit time.Duration) (s sample) {
	for i, n := range t.Latency.Counts {
		if s.of += float64(n); t.Latency.First+i > flow.Bin(limit) {
			s.bad += float64(n)
		}
	}
	return s
}

func (s sample) rate() float64 { return s.bad / max(s.of, 1) }

// against returns the log-likelihood ratio of the sample's own rate to another rate. By the Chernoff bound, it exceeds x by chance with a
// probability of at most e^-x.
func (s sample) against(rate float64) float64 {
	term := func(seen, expected float64) float64 {
		if seen <= 0 {
			return 0
		}
		return seen * math.Log(seen/expected)
	}
	return term(s.bad, s.of*rate) + term(s.of-s.bad, s.of*(1-rate))
}

// exceeds reports whether s is significantly worse than o, using a G-test. It also returns true if o is too small to compare with and has no
// bad attempts, so that the guard's bound alone decides.
func (s sample) exceeds(o sample) bool {
	both := sample{s.bad + o.bad, s.of + o.of}.rate()
	return o.of < minOldAttempts && o.bad == 0 || s.rate() > o.rate() && s.against(both)+o.against(both) > certainty
}

func figures(t state.Tally) traffic.Figures {
	return traffic.Figures{
		Requests: t.Calls, Errors: t.Errors, ClientErrors: t.ClientErrors, Connections: t.Connections,
		P50: milliseconds(t.Latency.Quantile(0.5)), P99: milliseconds(t.Latency.Quantile(0.99)),
	}
}

func milliseconds(d time.Duration) float64 { return math.Round(d.Seconds()*1e4) / 10 }

// plus returns a tally with c added. Calls that a proxy rejected are excluded, because they say nothing about the service.
func plus(t state.Tally, c flow.Counts) state.Tally {
	calls := c.Admitted()
	t.Calls, t.Errors, t.Latency.Counts = t.Calls+calls, t.Errors+min(c.Errors, calls), slices.Clone(t.Latency.Counts)
	t.Abandoned = min(t.Abandoned+c.Abandoned, t.Calls-t.Errors)
	t.ClientErrors += min(c.ClientErrors, calls)
	t.Connections += min(c.Sessions, calls)
	t.Latency.Add(c.Latency)
	return t
}
