package alert

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// maxEvents limits the events queued for a webhook. The oldest events of the namespace with the most are dropped first.
const maxEvents = 200

// Memory persists the alerts sent to each receiver, so that the next leader does not resend them.
type Memory interface {
	Told(receiver string) []client.Alert
	Remember(ctx context.Context, receiver string, open []client.Alert) error
	// TeamOf returns the same name for all nodes of a team.
	TeamOf(node string) string
}

// A Notifier notifies receivers when an alert fires and when it resolves, with at-least-once delivery. It is safe for
// concurrent use.
type Notifier struct {
	trustDomain string
	holdTime    time.Duration
	log         *slog.Logger
	outboxes    []*outbox
}

// An outbox is one receiver's queue, so that receivers can't delay each other.
type outbox struct {
	target
	wake chan struct{} // capacity 1

	mu      sync.Mutex
	events  []client.TimelineEvent
	failure error // from the last delivery
}

// NewNotifier returns a Notifier for a valid configuration.
func NewNotifier(c Config, trustDomain string, log *slog.Logger) *Notifier {
	n := &Notifier{trustDomain: trustDomain, holdTime: c.holdTime(), log: log}
	for _, t := range c.targets() {
		n.outboxes = append(n.outboxes, &outbox{target: t, wake: make(chan struct{}, 1)})
	}
	return n
}

// Event passes an event on to the webhooks. It does not block.
func (n *Notifier) Event(e client.TimelineEvent) {
	for _, o := range n.outboxes {
		if o.alertmanager || !o.wants(e.Kind, client.FactWarn) {
			continue
		}
		o.mu.Lock()
		o.events = trimEvents(append(o.events, e))
		o.mu.Unlock()
		select {
		case o.wake <- struct{}{}:
		default:
		}
	}
}

// trimEvents returns at most maxEvents of the events, which are oldest first. It modifies them.
func trimEvents(events []client.TimelineEvent) []client.TimelineEvent {
	slices.Reverse(events)
	events, _ = fair.Keep(events, maxEvents, func(e client.TimelineEvent) string { return fair.Namespace(e.Service) })
	slices.Reverse(events)
	return events
}

// Failures is a Source that reports unreachable receivers.
func (n *Notifier) Failures(context.Context, time.Time) (all []client.Alert) {
	for _, o := range n.outboxes {
		o.mu.Lock()
		if o.failure != nil {
			all = append(all, client.Alert{
				ID: o.failureID(), Code: "delivery", Severity: client.FactWarn, Summary: "alerts can't be sent to " + o.name,
				Cause: o.failure.Error(), Remedy: "check the receiver and the alerts block in server.hcl", Command: "meshctl alerts test",
			})
		}
		o.mu.Unlock()
	}
	return all
}

func (o *outbox) failureID() string { return "delivery/" + o.name }

// Test sends a test alert to each receiver.
func (n *Notifier) Test(ctx context.Context, who string) []client.Delivery {
	all := make([]client.Delivery, len(n.outboxes))
	test := client.Alert{ID: "test", Code: "test", Severity: client.FactWarn, Summary: "test alert sent by " + who + ": no action is needed", Since: time.Now().UTC()}
	var group sync.WaitGroup
	for i, o := range n.outboxes {
		group.Go(func() {
			all[i].Receiver = o.name
			if err := o.deliver(ctx, client.Notice{TrustDomain: n.trustDomain, Firing: []client.Alert{test}}); err != nil {
				all[i].Error = err.Error()
			}
		})
	}
	group.Wait()
	return all
}

// Run sends a monitor's alerts until ctx is done. memory may be nil. Run returns immediately if there are no receivers, and may be called
// again after it returns.
func (n *Notifier) Run(ctx context.Context, m *Monitor, memory Memory) error {
	var group sync.WaitGroup
	for _, o := range n.outboxes {
		group.Go(func() { n.serve(ctx, o, m, memory) })
	}
	group.Wait()
	return nil
}

func (n *Notifier) serve(ctx context.Context, o *outbox, m *Monitor, memory Memory) {
	var told []client.Alert
	var teamOfNode func(string) string
	if memory != nil {
		told, teamOfNode = memory.Told(o.key()), memory.TeamOf
	}
	steady, repeated := newDamper(n.holdTime, told, time.Now(), teamOfNode), time.Time{}
	tick := time.NewTicker(min(max(n.holdTime/3, freshFor), 10*time.Second))
	defer tick.Stop()
	for ctx.Err() == nil {
		open := steady.step(o.selected(m.Alerts(ctx)), time.Now())
		notice := o.changes(told, open)
		changed := len(notice.Firing)+len(notice.Resolved) > 0
		if o.alertmanager && (changed || time.Since(repeated) >= repeatAfter) {
			notice.Firing = open
		}
		if n.send(ctx, o, notice) {
			if told, repeated = open, time.Now(); changed && memory != nil {
				if err := memory.Remember(ctx, o.key(), withoutSymptoms(told)); err != nil {
					n.log.WarnContext(ctx, "cannot record the delivered alerts; the next leader may send them again", slog.Any("error", err))
				}
			}
		}
		select {
		case <-tick.C:
		case <-o.wake:
		case <-ctx.Done():
		}
	}
}

// maxSymptoms limits the symptoms that are sent inside their cause.
const maxSymptoms = 100

// selected returns the alerts that the receiver wants. A webhook gets one alert per incident, with the symptoms inside. An Alertmanager
// gets every alert, because it routes them to teams by their labels.
func (o *outbox) selected(all []client.Alert) (out []client.Alert) {
	all = slices.DeleteFunc(slices.Clone(all), func(a client.Alert) bool { return slices.Contains(o.Ignore, a.Code) || a.ID == o.failureID() })
	for _, incident := range diagnosis.Incidents(all) {
		cause := incident.Cause
		if cause.Severity = incident.Severity(); o.alertmanager {
			out = append(out, incident.Symptoms...)
		} else if n := min(len(incident.Symptoms), maxSymptoms); n > 0 {
			cause.Symptoms = new(incident.Symptoms[:n])
		}
		out = append(out, cause)
	}
	return slices.DeleteFunc(out, func(a client.Alert) bool { return !o.wants(a.Code, a.Severity) })
}

func symptomsOf(a client.Alert) []client.Alert {
	if a.Symptoms == nil {
		return nil
	}
	return *a.Symptoms
}

// withoutSymptoms returns a copy of the alerts that is small enough to store.
func withoutSymptoms(all []client.Alert) []client.Alert {
	all = slices.Clone(all)
	for i := range all {
		all[i].Symptoms = nil
	}
	return all
}

// changes returns the changes that the receiver hasn't been sent yet. For an Alertmanager, a different severity makes a different alert.
func (o *outbox) changes(told, open []client.Alert) client.Notice {
	missing := func(some, among []client.Alert, exactly bool) []client.Alert {
		severities := make(map[string]string, len(among))
		for _, a := range among {
			severities[a.ID] = a.Severity
		}
		return slices.DeleteFunc(slices.Clone(some), func(a client.Alert) bool {
			severity, found := severities[a.ID]
			return found && (!exactly || a.Severity == severity)
		})
	}
	return client.Notice{Firing: missing(open, told, true), Resolved: missing(told, open, o.alertmanager)}
}

// send delivers a notice along with any queued events, and reports whether anything was delivered.
func (n *Notifier) send(ctx context.Context, o *outbox, notice client.Notice) bool {
	o.mu.Lock()
	if limited, ok := errors.AsType[*retryLaterError](o.failure); ok && time.Now().Before(limited.at) {
		o.mu.Unlock()
		return false
	}
	notice.TrustDomain, notice.Events, o.events = n.trustDomain, o.events, nil
	o.mu.Unlock()
	var err error
	news := len(notice.Firing)+len(notice.Resolved)+len(notice.Events) > 0
	if news {
		err = o.deliver(ctx, notice)
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if err != nil {
		o.events = trimEvents(slices.Concat(notice.Events, o.events))
		if ctx.Err() != nil {
			return false
		}
		if o.failure == nil {
			n.log.WarnContext(ctx, "cannot send alerts; retrying", slog.String("receiver", o.name), slog.Any("error", err))
		}
	}
	o.failure = err
	return news && err == nil
}

// A damper suppresses repeated notifications for flapping alerts.
type damper struct {
	holdTime   time.Duration
	watched    map[string]*watched
	teamOfNode func(string) string // may be nil
}

type watched struct {
	client.Alert
	span
	open bool
}

func newDamper(holdTime time.Duration, open []client.Alert, now time.Time, teamOfNode func(string) string) *damper {
	d := &damper{holdTime: holdTime, watched: map[string]*watched{}, teamOfNode: teamOfNode}
	for _, a := range open {
		if a.ID != overflowID {
			d.watched[a.ID] = &watched{a, span{now, now}, true}
		}
	}
	return d
}

const overflowID = "more"

// step returns the alerts that were first seen at least holdTime ago and have not since been absent for that long. A flapping alert
// therefore fires once, and keeps its highest severity.
func (d *damper) step(alerts []client.Alert, now time.Time) (open []client.Alert) {
	for _, a := range alerts {
		w := d.watched[a.ID]
		if w == nil {
			w = &watched{span: span{first: now}}
			d.watched[a.ID] = w
		}
		if w.open {
			if a.Since = w.Since; w.Severity == client.FactFail {
				a.Severity = w.Severity
			}
		}
		w.Alert, w.last = a, now
		for _, symptom := range symptomsOf(a) {
			if sent := d.watched[symptom.ID]; sent != nil && sent.open { // before its cause was known; it must not look resolved
				sent.last = now
			}
		}
	}
	maps.DeleteFunc(d.watched, func(_ string, w *watched) bool { return now.Sub(w.last) > d.holdTime })
	var due []*watched
	for _, w := range d.watched {
		if w.open {
			open = append(open, w.Alert)
		} else if w.last.Sub(w.first) >= d.holdTime {
			due = append(due, w)
		}
	}
	slices.SortFunc(due, func(a, b *watched) int { return diagnosis.Compare(a.Alert, b.Alert) })
	fit, due := admit(open, due, d.teamOfNode)
	for _, w := range fit {
		w.open, open = true, append(open, w.Alert)
	}
	slices.SortFunc(open, diagnosis.Compare)
	if len(due) > 0 {
		open = append(open, client.Alert{
			ID: overflowID, Code: overflowID, Severity: due[0].Severity, Since: due[0].Since,
			Summary: fmt.Sprintf("%d more alerts were not sent individually", len(due)), Cause: "most severe: " + due[0].Summary, Command: "meshctl alerts",
		})
	}
	return open
}
