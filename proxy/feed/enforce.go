package feed

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// checkInterval is the time between checks of the old processes.
	checkInterval = time.Second
	// maxSilentChecks is how long an old process may be unresponsive.
	maxSilentChecks = 30
	// maxFailingChecks is how long a failing old process is spared while the active process's verdict is unknown. With
	// failedCloseTime and maxOverdueChecks, it adds up to less than 15 seconds.
	maxFailingChecks = 7
	// failedCloseTime is how long a process that can't apply a plan has to close its connections.
	failedCloseTime = 2 * time.Second
	// maxOverdueChecks is how long a process may outlive its deadline.
	maxOverdueChecks = 4
	// reconnectChecks is longer than a running process takes to reconnect.
	reconnectChecks = 5
	// incidentLifetime is how long a kill is reported as a problem.
	incidentLifetime = time.Hour
)

// incident is a past problem with an old process.
type incident struct {
	problem catalog.Problem
	at      time.Time
}

// watchProcesses checks the old and disconnected processes, while there are any, until ctx is done.
func (s *Server) watchProcesses(ctx context.Context) {
	for ctx.Err() == nil {
		changed := s.Changed()

		if s.checkProcesses(ctx) {
			retry.Sleep(ctx, checkInterval)
			continue
		}

		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// checkProcesses runs one check, and reports whether any process needed it.
func (s *Server) checkProcesses(ctx context.Context) (checked bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, p := range s.processes {
		switch {
		case p.session == nil && (p.finished() || s.knownToBeDrained(p)):
			s.untrack(p)
		case s.isOld(p):
			s.checkOld(ctx, p)

			checked = true
		case p.session == nil:
			checked = true
		}
	}

	return checked
}

// finished reports whether a disconnected process has no connections left. The first process outside systemd keeps running after
// its drain, and its goodbye is lost if the agent is down at the time.
func (p *process) finished() bool {
	if p.handle == nil {
		return p.hungUp && p.silentChecks >= reconnectChecks
	}

	return p.handle.Exited() || !p.handle.MayHaveConnections()
}

// checkOld ends an old process that isn't enforcing the latest plan. Server.mu is held, here and below.
func (s *Server) checkOld(ctx context.Context, p *process) {
	s.checkResponsive(p)
	s.checkFailing(ctx, p)

	if !p.closeBy.IsZero() && !time.Now().Before(p.closeBy) {
		p.overdueChecks++
	}

	switch {
	case p.killed:
	case p.overdueChecks > maxOverdueChecks:
		s.kill(ctx, p, "did not close its sessions in time ("+p.closeReason+")")
	case p.silentChecks > maxSilentChecks && p.overdueChecks == 0:
		s.endUnresponsive(ctx, p)
	}
}

// checkResponsive counts the checks since a process last showed progress, and probes a quiet one.
func (s *Server) checkResponsive(p *process) {
	p.silentChecks++

	sess := p.session
	if sess == nil {
		return
	}

	// While a plan is pending, only its response counts: a process that can't read the plan may keep reconnecting.
	if sess.answeredPlan || sess.heard && sess.sent == 0 && sess.checked {
		p.silentChecks = 0

		if p.overdueChecks == 0 { // it couldn't be killed, and has recovered
			p.killed = false
		}
	}

	if !sess.heard && !sess.probed {
		s.seq++
		sess.probed = true
		sess.enqueue(Frame{Query: &Query{ID: s.seq, Query: flow.Query{Want: flow.Unreachable}}})
	}

	sess.heard, sess.answeredPlan, sess.checked = false, false, true
}

// failure returns why a process isn't running the plan and keys that it was sent, or "".
func (s *session) failure() string {
	mismatch := s.status.Mismatch
	if s.answered == 0 {
		mismatch = "" // the plan is being resent in full
	}

	return cmp.Or(s.status.Refused, mismatch, s.keysRefused)
}

// checkFailing closes the sessions of a process that gets no plans, or that can't apply one although the active process can.
func (s *Server) checkFailing(ctx context.Context, p *process) {
	sess := p.session
	if sess == nil {
		return
	}

	if sess.refusal != nil {
		s.closeWithin(ctx, p, failedCloseTime, "it is older than 0.7.0, so it gets no updates")
		return
	}

	active := s.active(sess.status.Proxy)
	if sess.failure() == "" || active != nil && active.failure() != "" {
		p.failingChecks = 0
		return
	}

	p.failingChecks++

	activeAccepted := active != nil && sess.refused != 0 && sess.refused == active.answered
	if activeAccepted || p.failingChecks > maxFailingChecks {
		s.closeWithin(ctx, p, failedCloseTime, "it cannot apply the latest configuration: "+sess.failure())
	}
}

// endUnresponsive kills a process. If the active process would stop with it, the process first gets a chance to close its sessions.
func (s *Server) endUnresponsive(ctx context.Context, p *process) {
	cause := fmt.Sprintf("was unresponsive for %s", maxSilentChecks*checkInterval)

	if !s.supervisesActive(p) || p.handle.Resume() != nil {
		s.kill(ctx, p, cause)
		return
	}

	s.closeWithin(ctx, p, 0, "it "+cause)
	s.recordIncident(ctx, p, cause+", so the agent resumed it and told it to close its sessions")
}

// supervisesActive reports whether p is the first process outside systemd, whose exit stops the active process.
func (s *Server) supervisesActive(p *process) bool {
	active := s.active(p.status().Proxy)

	return p.handle != nil && active != nil && active.process.handle != nil && p.handle.IsParentOf(active.process.handle)
}

func (s *Server) kill(ctx context.Context, p *process, cause string) {
	outcome := ", so the agent killed it, which closed its sessions"
	if s.supervisesActive(p) {
		outcome += "; it was the parent of the active process, so mesh-proxy is stopping, and its supervisor must restart it"
	}

	p.killed, p.killErr = true, p.handleErr
	if p.handle != nil {
		p.killErr = p.handle.Kill()
	}

	if p.killErr == nil {
		s.recordIncident(ctx, p, cause+outcome)
		return
	}

	s.cfg.Log.LogAttrs(ctx, slog.LevelError, "cannot kill an old proxy process; it may keep denied sessions open",
		slog.Int("pid", p.status().PID), slog.String("cause", cause), slog.Any("error", p.killErr))
	s.announce()
}

func (s *Server) recordIncident(ctx context.Context, p *process, what string) {
	problem := p.problem("old-process-ended", catalog.SeverityWarning, what)
	s.cfg.Log.LogAttrs(ctx, slog.LevelError, "ending an old proxy process", slog.Int("pid", p.status().PID), slog.String("cause", what))

	s.incidents = slices.DeleteFunc(s.incidents, func(i incident) bool {
		return i.problem.Subject == problem.Subject || time.Since(i.at) > incidentLifetime
	})
	s.incidents = append(s.incidents, incident{problem: problem, at: time.Now()})
	s.announce()
}

func (p *process) problem(kind catalog.ProblemKind, severity catalog.Severity, what string) catalog.Problem {
	status := p.status()

	return catalog.Problem{
		Code: catalog.ProblemPlan, Kind: kind, Severity: severity, Subject: strconv.Itoa(status.PID),
		Text: fmt.Sprintf("old mesh-proxy process %d (version %s) %s", status.PID, status.Version, what),
	}
}

// OldProcessProblems returns the old processes that can't be ended, and those that had to be ended by force in the last hour.
func (s *Server) OldProcessProblems() []catalog.Problem {
	s.mu.Lock()
	defer s.mu.Unlock()

	var problems []catalog.Problem

	for _, p := range s.processes {
		if p.killed {
			cause := "it is still running after SIGKILL"
			if p.killErr != nil {
				cause = p.killErr.Error()
			}

			problems = append(problems, p.problem(causes.ProxyHung, catalog.SeverityError,
				"may be keeping denied sessions open, and the agent cannot kill it: "+cause+"; kill it, or stop and start mesh-proxy"))
		}
	}

	slices.SortFunc(problems, func(a, b catalog.Problem) int { return cmp.Compare(a.Subject, b.Subject) })

	for _, i := range s.incidents {
		if time.Since(i.at) < incidentLifetime {
			problems = append(problems, i.problem)
		}
	}

	return problems
}
