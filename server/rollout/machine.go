// Package rollout runs canary releases and reports on fault drills.
//
// A Machine makes all decisions, without a clock or I/O. The API feeds it user commands, and the leader's Runner feeds it the
// traffic statistics that callers report. See DESIGN.md for the rationale.
package rollout

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxElapsed limits how much one check adds to a step's time, because a longer gap wasn't monitored.
	maxElapsed = 5 * time.Second
	// emptyGrace is the total time that the new version may be without instances during one step.
	emptyGrace = 2 * time.Second
	// blindGrace is how long hosts may be unreachable before that is announced.
	blindGrace = 3 * time.Second
	keptLog    = 30
	// maxNamed is the maximum number of hosts that a reason lists.
	maxNamed = 3
)

// ErrRefused is wrapped when a user's request is invalid in the current state.
var ErrRefused = errors.New("rejected")

// A Machine is the state machine for one service's rollout. The zero value represents a service with no rollout. Its methods
// never modify memory shared with a copy.
type Machine struct {
	// Spec has its defaults filled in.
	Spec traffic.Rollout
	state.Progress
}

// An Instance is a service instance that has ports and can therefore receive traffic.
type Instance struct {
	Node, ID string
	Meta     map[string]string
	Tags     []string
	// Healthy is the instance's last known health. Stale reports whether its host is unreachable.
	Healthy, Stale bool
	// Draining reports whether an operator or a platform has taken the instance out of use.
	Draining bool
	// Ejected reports whether most callers have ejected the instance.
	Ejected bool
}

// An Observation is the input to a Machine: what is known about the service at one point in time.
type Observation struct {
	Now       time.Time
	Instances []Instance
	// Ports are the service's declared ports.
	Ports []catalog.ServicePort
	// Offline lists the instances that are missing only because their node has shut down. Only Node, ID and Meta are set.
	Offline []Instance
	// Rebooting lists the nodes whose instances may be missing only because the node has shut down.
	Rebooting []string
	// By is the acting user, if any. The remaining fields are for Tick.
	By string
	// Elapsed is the time since this leader's last check.
	Elapsed time.Duration
	// Windows cover the last few seconds of the step, its last minute and, if NeedsStep, the whole step. A step that just started has
	// fewer.
	Windows []Window
	// Silent lists the callers' hosts that didn't respond.
	Silent []string
}

// census counts the healthy instances of a version.
type census struct{ healthy, stale, ejected int }

func (s *Observation) census(is func(meta map[string]string) bool) (c census) {
	for _, i := range s.Instances {
		if !i.Healthy || !is(i.Meta) {
			continue
		}
		if c.healthy++; i.Stale {
			c.stale++
		}
		if i.Ejected {
			c.ejected++
		}
	}
	return c
}

func (c census) mostlyEjected() bool { return c.ejected > 0 && 2*c.ejected >= c.healthy }

// Apply applies a spec that a user has written. A new version starts a rollout, and any other change leaves the traffic share unchanged.
// before is the service's traffic configuration without the change.
func (m *Machine) Apply(spec traffic.Rollout, before traffic.Specs, s Observation) error {
	spec = spec.WithDefaults()
	another := !spec.To.Equal(m.To)
	named := len(spec.From) > 0 && (another || !spec.From.Equal(m.Spec.From))
	if others := s.census(func(meta map[string]string) bool { return !spec.To.Has(meta) }); named && others.healthy > 0 && s.census(spec.From.Has).healthy == 0 {
		return fmt.Errorf("%w: no healthy instance has the old version, %s", ErrRefused, spec.From)
	}
	m.Spec = spec
	if another {
		m.Shift = m.successor(before, s)
	}
	settled := another && slices.ContainsFunc(m.From, m.To.Equal)
	if named {
		m.From, settled = []traffic.Version{spec.From}, settled && s.census(spec.From.Has).healthy == 0
	}
	m.Sticky, m.Except = spec.Sticky, spec.Except
	m.number()
	switch {
	case another:
		m.reinstate(append(slices.Clone(m.From), m.To)...)
	case named && m.State.Over():
		m.retireLosers(s)
	case named:
		m.reinstate(m.From...)
	}
	if another {
		m.MustSeeErrors = true
		m.forget()
		if settled {
			m.move(s, traffic.Done, 100, "the new version already receives all traffic")
		} else {
			m.start(s, "started")
		}
	}
	return nil
}

func (m *Machine) forget() {
	m.Baseline, m.OldFigures, m.NewFigures, m.Guards = state.Tally{}, traffic.Figures{}, traffic.Figures{}, nil
}

func (m *Machine) start(s Observation, reason string) {
	if s.census(m.To.Has).healthy == 0 {
		m.move(s, traffic.Waiting, 0, fmt.Sprintf("%s; no healthy instance has %s yet", reason, m.To))
	} else {
		m.move(s, traffic.Running, m.Spec.Steps[0], reason)
	}
}

// move begins a step, or ends the rollout.
func (m *Machine) move(s Observation, to traffic.Phase, percent float64, reason string) {
	if !to.Over() || m.Percent == 0 { // a finished rollout keeps the evidence of its last step
		m.Watched, m.Requests = 0, 0
	}
	m.Percent, m.StepBegun, m.Empty, m.Extended = percent, s.Now.UTC(), 0, 0
	m.OldFigures.Instances, m.NewFigures.Instances = s.census(m.IsOld).healthy, s.census(m.To.Has).healthy
	m.number()
	m.enter(s, to, reason)

	m.LosersRetired = false
	if to.Over() {
		m.retireLosers(s)
	}
}

// number computes the step number from the current share, since the steps may have changed after the share was reached.
func (m *Machine) number() {
	m.Step, m.Steps = 0, len(m.Spec.Steps)
	if m.Percent > 0 {
		m.Step = max(1, m.reached())
	}
}

// reached counts the steps up to the current share.
func (m *Machine) reached() int {
	n, exact := slices.BinarySearch(m.Spec.Steps, m.Percent)
	if exact {
		n++
	}
	return n
}

// enter changes the phase and logs the transition.
func (m *Machine) enter(s Observation, to traffic.Phase, reason string) {
	m.State, m.Reason, m.Since = to, reason, s.Now.UTC()
	t := traffic.Transition{Number: m.Newest() + 1, At: m.Since, To: m.To.String(), State: to, Percent: m.Percent, Reason: reason, By: s.By}
	m.Log = append(slices.Clone(m.Log[max(0, len(m.Log)+1-keptLog):]), t)
}

// Newest returns the number of the last transition.
func (m *Machine) Newest() uint64 {
	if len(m.Log) == 0 {
		return 0
	}
	return m.Log[len(m.Log)-1].Number
}

func (m *Machine) advance(s Observation, reason string) {
	if next := m.reached(); next < len(m.Spec.Steps) {
		m.move(s, traffic.Running, m.Spec.Steps[next], reason)
	} else {
		m.move(s, traffic.Done, 100, reason)
	}
}

func (m *Machine) giveUp(s Observation, reason string) {
	if m.Percent > 0 {
		reason = fmt.Sprintf("at %v%%: %s", m.Percent, reason)
	}
	if s.census(m.IsOld).healthy == 0 {
		reason += "; the old version has no healthy instance, so calls fail unless another version serves them"
	}
	m.move(s, traffic.Returned, 0, reason)
}

// canRollBack reports whether another version can take the calls. If not, retiring the new version would cause an outage, or
// prolong one after that version has recovered.
func (m *Machine) canRollBack(s Observation) bool {
	return s.census(func(meta map[string]string) bool { return !m.To.Has(meta) && !m.IsRetired(meta) }).healthy > 0
}

// rollBack is an automatic rollback. If no other version can serve, the rollout goes on hold instead.
func (m *Machine) rollBack(s Observation, reason string) {
	switch {
	case m.canRollBack(s):
		m.giveUp(s, reason)
	case m.State != traffic.Paused:
		m.hold(s, reason+"; cannot roll back, because the old version has no healthy instance")
	}
}

func (m *Machine) hold(s Observation, reason string) {
	if m.State != traffic.Held {
		m.enter(s, traffic.Held, reason)
	}
	m.Reason = reason
}

func (m *Machine) clearHold(s Observation) {
	if m.State == traffic.Held {
		m.enter(s, traffic.Running, "the hold has cleared")
	}
}

// Tick evaluates the traffic that callers observed. It advances by at most one step.
func (m *Machine) Tick(s Observation) {
	m.trackInstances(s)
	if m.State.Over() {
		return
	}
	elapsed := catalog.Duration(min(max(s.Elapsed, 0), maxElapsed))
	old, fresh := s.census(m.IsOld), s.census(m.To.Has)
	if m.StepBegun.After(s.Now) { // it was set by another server's clock
		m.StepBegun = s.Now.UTC()
	}
	if m.Percent > 0 {
		m.judge(s.Windows)
	}
	m.OldFigures.Instances, m.NewFigures.Instances = old.healthy, fresh.healthy
	if m.Percent == 0 {
		m.await(s, elapsed, old, fresh)
		return
	}
	if fresh.healthy == 0 && m.canRollBack(s) {
		m.Empty += elapsed
	}
	switch failed := m.verdict(traffic.Fail); {
	case failed != "":
		m.rollBack(s, failed)
	case m.Empty.Std() >= emptyGrace, fresh.healthy == 0 && !m.canRollBack(s):
		m.rollBack(s, "the new version has no healthy instance")
	case fresh.mostlyEjected() && !old.mostlyEjected():
		m.rollBack(s, fmt.Sprintf("callers have ejected %d of the %d new instances", fresh.ejected, fresh.healthy))
	case m.State != traffic.Paused && fresh.healthy > 0:
		m.proceed(s, elapsed, fresh)
	}
}

// await implements Tick before the first step, while the rollout waits for the new version.
func (m *Machine) await(s Observation, elapsed catalog.Duration, old, fresh census) {
	others := slices.ContainsFunc(s.Instances, func(i Instance) bool { return !m.To.Has(i.Meta) })
	alone := len(m.From) == 0 && old.healthy == 0 // there is nothing to roll back to
	switch {
	case m.State == traffic.Paused, (alone || !others) && fresh.healthy == 0:
	case alone:
		m.From = []traffic.Version{m.To}
		m.move(s, traffic.Done, 100, "there is no other version")
	case fresh.healthy > 0:
		m.start(s, "the new version is ready")
	case m.Watched+elapsed >= m.Spec.ReadyWithin:
		m.giveUp(s, fmt.Sprintf("no healthy instance had %s within %s", m.To, m.Spec.ReadyWithin))
	default:
		m.Watched += elapsed
	}
}

// proceed advances the step's time, and completes the step if nothing is inconclusive.
func (m *Machine) proceed(s Observation, elapsed catalog.Duration, fresh census) {
	if len(s.Silent) > 0 || fresh.stale == fresh.healthy {
		reason := "the hosts running the new version are unreachable"
		if len(s.Silent) > 0 {
			reason = "callers are unreachable: " + someOf(s.Silent)
		}
		if m.Blind = min(m.Blind+elapsed, catalog.Duration(blindGrace)); m.Blind.Std() == blindGrace {
			m.hold(s, reason)
		}
		return
	}
	m.Blind = 0

	var latest Window
	if len(s.Windows) > 0 {
		latest = s.Windows[0]
	}
	if latest.canaryStalled() {
		m.Extended = 0 // a stall that recurs needs time to be confirmed again
		m.hold(s, m.stalledReason(latest.NewWaiting))
		return
	}

	m.Watched = min(m.Watched+elapsed, m.Spec.Every)
	switch unclear := m.verdict(traffic.Unclear); {
	case m.seesOnlyConnections() && (m.Requests >= m.least() || m.Watched >= m.Spec.Every):
		m.rollBack(s, "most calls are TCP connections, "+cannotSeeErrors)
	case m.Watched < m.Spec.Every:
		m.clearHold(s)
	case m.Requests < m.least():
		m.hold(s, fmt.Sprintf("too few requests: the new version has received %d of %d", m.Requests, m.least()))
	case unclear != "":
		m.hold(s, unclear)
	case fresh.ejected > 0:
		m.hold(s, fmt.Sprintf("callers have ejected %d of the %d new instances", fresh.ejected, fresh.healthy))
	case latest.canaryMayStall() && m.Extended.Std() < maxExtension:
		m.Extended += elapsed
		m.clearHold(s)
	default:
		m.advance(s, m.passedReason())
	}
}

// passedReason explains a completed step. It mentions TCP, because the history and webhooks show nothing else about the guards.
func (m *Machine) passedReason() string {
	reason := fmt.Sprintf("the guards passed at %v%%", m.Percent)
	if m.NewFigures.Connections > 0 {
		reason += ", but on TCP they see only failed connections"
	}

	return reason
}

// verdict describes the first guard with the given result, or returns "" if there is none.
func (m *Machine) verdict(result traffic.Result) string {
	if i := slices.IndexFunc(m.Guards, func(v traffic.Verdict) bool { return v.Result == result }); i >= 0 {
		return "guard " + m.Guards[i].Guard + ": " + m.Guards[i].Text
	}
	return ""
}

func someOf(names []string) string {
	text := strings.Join(names[:min(len(names), maxNamed)], "; ")
	if len(names) > maxNamed {
		text += fmt.Sprintf("; and %d more", len(names)-maxNamed)
	}
	return text
}

// Steer performs a user's action. An action that is already in effect isn't an error. Errors wrap ErrRefused.
func (m *Machine) Steer(action client.RolloutAction, req client.SteerRequest, s Observation) error {
	detail := ""
	if req.Reason != "" {
		detail = ": " + req.Reason
	}
	reason := string(action) + detail
	before, refusal := *m, ""
	switch action {
	case client.RolloutPause:
		refusal = m.pause(s, reason)
	case client.RolloutResume:
		refusal = m.resume(s, reason)
	case client.RolloutPromote:
		refusal = m.promote(s, reason, req)
	case client.RolloutUndo:
		refusal = m.undo(s, reason)
	}
	if m.Newest() != before.Newest() { // a log entry has a field for its author, but the status doesn't
		m.Reason = strings.Replace(m.Reason, reason, string(action)+" by "+s.By+detail, 1)
	}
	if req.State != "" && req.State != before.State && m.Newest() != before.Newest() {
		*m = before
		refusal = fmt.Sprintf("its state is now %s, not %s (%s)", m.State, req.State, m.Reason)
	}
	if refusal != "" {
		return fmt.Errorf("%s %w: %s", action, ErrRefused, refusal)
	}
	return nil
}

func (m *Machine) pause(s Observation, reason string) (refusal string) {
	if m.State.Over() {
		return "it has already ended (" + string(m.State) + ")"
	}
	if m.State != traffic.Paused {
		m.enter(s, traffic.Paused, reason)
	}
	return ""
}

func (m *Machine) resume(s Observation, reason string) (refusal string) {
	switch {
	case m.State == traffic.Held:
		return "it is on hold, not paused (" + m.Reason + "): it continues automatically, or you can promote it"
	case m.State == traffic.Paused && m.Percent > 0:
		m.enter(s, traffic.Running, reason)
	case m.State == traffic.Paused:
		m.forget()
		m.start(s, reason)
	case m.State == traffic.Returned:
		if problem := m.blindPorts(s.Ports); problem != "" {
			return problem
		}

		m.MustSeeErrors = true
		m.reinstate(m.To)
		m.forget()
		m.start(s, reason)
	}
	return ""
}

func (m *Machine) promote(s Observation, reason string, req client.SteerRequest) (refusal string) {
	switch {
	case m.State == traffic.Done:
	case m.State == traffic.Returned:
		return "it was rolled back (" + m.Reason + "): resume it to start again"
	case *cmp.Or(req.At, &m.Percent) != m.Percent:
		return fmt.Sprintf("it is now at %v%%, not %v%%", m.Percent, *req.At)
	case s.census(m.To.Has).healthy == 0:
		return "no healthy instance has " + m.To.String()
	case req.Full:
		m.move(s, traffic.Done, 100, reason)
	case m.State == traffic.Paused && m.Percent < 100: // so that a user can promote every step manually
		m.move(s, traffic.Paused, m.Spec.Steps[m.reached()], reason)
	default:
		m.advance(s, reason)
	}
	return ""
}

func (m *Machine) undo(s Observation, reason string) (refusal string) {
	if m.State == traffic.Done && s.census(m.IsOld).healthy == 0 {
		return "the old version (" + m.Old() + ") has no healthy instance: start one first"
	}
	if m.State != traffic.Returned {
		m.giveUp(s, reason)
	}
	return ""
}
