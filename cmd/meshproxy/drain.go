package meshproxy

import (
	"context"
	"log/slog"
	"time"

	"golang.org/x/mod/semver"

	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// defaultDeadline is how long the clients of an ingress gateway may stay on an old process. It also applies to the sessions of a
	// process that must make way for an upgrade or a downgrade.
	defaultDeadline = 10 * time.Minute
	// idleTimeout is how long idle connections stay open after a handover. A client that has been idle this long usually stays idle
	// for as long again.
	idleTimeout = 30 * time.Second
	// An old process reports its status and counters every reportInterval. After settleTime, it reports only every settledInterval,
	// unless a connection has closed.
	reportInterval  = time.Second
	settleTime      = time.Minute
	settledInterval = 10 * time.Second
)

// drainer drains a process after a successor has taken over. Only one goroutine may use it.
type drainer struct {
	*process
	events   drainEvents
	reporter backgroundReporter
	skew     versionSkew

	status feed.SetTo
	// end fires at the deadline, and announce when the gradual close starts.
	end, announce *time.Timer
	closeIdle     func()
	stopping      bool
}

// replacedStatus returns the state of a process that has just been replaced.
func (p *process) replacedStatus() feed.SetTo {
	status := feed.SetTo{To: feed.Draining, Open: p.plane.Left()}
	if p.cfg.handover > 0 {
		status.Until, status.DeadlineCause = time.Now().Add(p.cfg.handover), feed.DeadlineTimeout
	}

	return status
}

// drain serves the remaining connections until they end or must be closed. stopServing stops the data plane and leaves the agent.
func (p *process) drain(ctx context.Context, next successor, stopServing func()) {
	listening, stopListening := context.WithCancel(ctx)
	defer stopListening()
	open, cut := context.WithCancel(ctx)
	defer cut()

	idle := idleTimeout
	if p.cfg.handover > 0 {
		idle = min(idle, p.cfg.handover-p.cfg.handover/10) // before any connection is closed by force
	}
	patient, closeIdle := context.WithTimeout(open, idle)
	defer closeIdle()

	d := &drainer{
		process: p, events: newDrainEvents(), skew: versionSkew{own: canonicalVersion(p.version)},
		status: feed.SetTo{To: feed.Draining}, closeIdle: closeIdle,
		end: time.AfterFunc(time.Hour, cut), announce: time.NewTimer(time.Hour),
	}
	d.end.Stop()
	d.announce.Stop()

	p.log.LogAttrs(ctx, slog.LevelInfo, "draining", slog.Duration("timeout", p.cfg.handover), slog.Int("open", p.plane.Left()))
	if p.cfg.handover > 0 {
		d.closeWithin(ctx, p.cfg.handover, feed.DeadlineTimeout)
	}
	if !p.cfg.handoverSet {
		dataplane.CloseIngressBy(ctx, p.plane, time.Now().Add(defaultDeadline))
	}

	p.supervisor.release()
	next.reporter.start(listening, next.conn, d.events, unsupervisedOrder(p.cfg.drain))
	d.reporter = reportInBackground(next.reporter)

	drained, done := make(chan dataplane.Drained), make(chan struct{})
	go func() {
		defer close(done)

		result := p.plane.Drain(open, patient)
		p.drained.Store(true)
		drained <- result
		stopServing()
		p.log.LogAttrs(ctx, slog.LevelInfo, "drained", slog.Int("open", result.Begun), slog.Int("cut", result.Cut))
	}()

	d.run(ctx, drained, done)
	stopListening()

	timeout := finalReportTimeout + time.Second
	if d.stopping {
		timeout = exitGrace / 2
	}

	// Once the serving process has exited, no process can record the report, and waiting would only delay the restart.
	d.reporter.finish(timeout, p.respawner.over)
}

// run handles events until done is closed.
func (d *drainer) run(ctx context.Context, drained <-chan dataplane.Drained, done <-chan struct{}) {
	tick := time.NewTicker(reportInterval)
	defer tick.Stop()

	stop, over := d.stop, d.respawner.over
	settled, reportDue := time.Now().Add(settleTime), time.Time{}

	for {
		now, open := time.Now(), d.plane.Left()
		if open != d.status.Open || now.Before(settled) || !now.Before(reportDue) {
			d.status.Open, reportDue = open, now.Add(settledInterval)
			d.report(d.status)
			d.reportCounters()
		}

		select {
		case <-tick.C:
			continue
		case <-done:
			return
		case <-drained: // report it immediately
		case <-d.announce.C:
			d.announceClose(ctx)
		case order := <-d.events.orders:
			d.obey(ctx, order)
		case version := <-d.events.activeVersions:
			d.compareVersions(ctx, version)
		case request := <-d.client.CloseRequests():
			d.log.LogAttrs(ctx, slog.LevelWarn, "closing sessions at the agent's request",
				slog.String("reason", request.Reason), slog.Duration("within", request.Within))
			d.closeWithin(ctx, request.Within, feed.DeadlineRequested)
		case <-stop:
			stop = nil
			d.obey(ctx, stopOrder(d.cfg.drain))
		case <-over: // the service manager won't start a new process until this one exits
			over = nil
			d.obey(ctx, stopOrder(0))
		}

		reportDue = time.Time{}
	}
}

func (d *drainer) reportCounters() {
	deadline := d.status.Until
	if d.drained.Load() { // it doesn't count toward the process limit
		deadline = time.Now()
	}

	d.reporter.report(deadline)
}

// closeWithin sets the deadline, and reports false if there already is an earlier one.
func (d *drainer) closeWithin(ctx context.Context, timeout time.Duration, cause feed.DeadlineCause) bool {
	deadline := time.Now().Add(timeout)
	if !d.status.Until.IsZero() && !deadline.Before(d.status.Until) {
		return false
	}

	d.status.Until, d.status.Outlook = deadline, feed.Outlook{DeadlineCause: cause}
	d.end.Reset(timeout)
	d.announce.Reset(time.Until(d.plane.CloseBy(ctx, deadline)))

	return true
}

func (d *drainer) obey(ctx context.Context, order closeOrder) {
	if d.closeWithin(ctx, order.Within, order.Cause) && order.Cause != feed.DeadlineStop && !d.drained.Load() {
		d.log.LogAttrs(ctx, slog.LevelWarn, "this old process will close its sessions gradually",
			slog.String("cause", string(order.Cause)), slog.Int("open", d.plane.Left()), slog.Time("by", d.status.Until))
	}

	if !order.Stop {
		return
	}

	d.stopping = true
	dataplane.AnnounceStop(d.plane)
	time.AfterFunc(stopGrace, d.closeIdle)
}

// compareVersions applies the rules for a new active version.
func (d *drainer) compareVersions(ctx context.Context, version string) {
	active := canonicalVersion(version)
	behind := d.skew.minorsBehind(active)

	switch {
	case semver.Compare(active, d.skew.own) < 0:
		d.obey(ctx, closeOrder{Cause: feed.DeadlineDowngrade, Within: defaultDeadline})
	case behind > 1:
		d.obey(ctx, closeOrder{Cause: feed.DeadlineVersionSkew, Within: defaultDeadline})
	case d.status.Until.IsZero():
		if behind == 1 && !d.status.ClosesAtNextMinor && !d.drained.Load() {
			d.log.LogAttrs(ctx, slog.LevelWarn, "this old process is one minor version behind; the next minor upgrade will gradually close its sessions",
				slog.String("version", d.version), slog.String("active", version), slog.Int("open", d.plane.Left()))
		}
		d.status.ClosesAtNextMinor = behind == 1
	}
}

func (d *drainer) announceClose(ctx context.Context) {
	if left := d.plane.Left(); left > 0 {
		d.log.LogAttrs(ctx, slog.LevelWarn, "connections from before the restart are still open and will be closed gradually by the drain deadline",
			slog.Int("open", left), slog.Time("at", d.status.Until))
	}
}
