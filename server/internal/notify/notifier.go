// Package notify sends alerts to webhooks and Alertmanager. It compares the lifecycle's output with what each receiver has been sent.
package notify

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/internal/lifecycle"
)

// maxEvents limits the events queued for a webhook. The oldest events of the namespace with the most are dropped first.
const maxEvents = 200

// MaxScanInterval is the time between scans, unless a short hold time needs more frequent ones.
const MaxScanInterval = 10 * time.Second

// Memory is what a Notifier shares with the other servers, so that they can take over without resending alerts.
type Memory interface {
	// Told returns the alerts that are open at a receiver, possibly with duplicates. Remember replaces them.
	Told(receiver string) []client.Alert
	Remember(ctx context.Context, receiver string, open []client.Alert) error
	// HandedOver returns further open alerts, which were sent while the store couldn't be written. The caller must Remember them.
	HandedOver(receiver string) []client.Alert
	// TeamOf returns the same name for all nodes of a team.
	TeamOf(node string) string
}

// noMemory is the Memory of a Notifier whose alerts no other server sends.
type noMemory struct{}

func (noMemory) Told(string) []client.Alert                             { return nil }
func (noMemory) Remember(context.Context, string, []client.Alert) error { return nil }
func (noMemory) HandedOver(string) []client.Alert                       { return nil }
func (noMemory) TeamOf(string) string                                   { return "" }

// A Feed returns a recent scan. Its result is ignored if ctx is done.
type Feed func(ctx context.Context) lifecycle.Scan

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
	n := &Notifier{trustDomain: trustDomain, holdTime: c.HoldTime(), log: log}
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
		o.wakeUp()
	}
}

// wakeUp makes the outbox send without waiting for the next scan interval.
func (o *outbox) wakeUp() {
	select {
	case o.wake <- struct{}{}:
	default:
	}
}

// trimEvents returns at most maxEvents of the events, which are oldest first. It modifies them.
func trimEvents(events []client.TimelineEvent) []client.TimelineEvent {
	slices.Reverse(events)
	events, _ = fair.Keep(events, maxEvents, func(e client.TimelineEvent) string { return fair.Namespace(e.Service) })
	slices.Reverse(events)
	return events
}

// Failures reports unreachable receivers.
func (n *Notifier) Failures(context.Context, time.Time) (all []client.Alert) {
	for _, o := range n.outboxes {
		o.mu.Lock()
		if o.failure != nil {
			alert := client.Alert{
				ID: o.failureID(), Code: "delivery", Severity: client.FactWarn, Summary: "alerts can't be sent to " + o.name,
				Cause: o.failure.Error(), Remedy: "check the receiver and the alerts block in server.hcl", Command: "meshctl alerts test",
			}
			if rejected := rejection.In(o.failure); rejected != nil {
				alert.Cause, alert.Remedy = rejected.Summary+": "+rejected.Reason, rejected.Remedy
			}
			all = append(all, alert)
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

// HasReceivers reports whether any receiver is configured.
func (n *Notifier) HasReceivers() bool { return len(n.outboxes) > 0 }

// Run sends a feed's alerts until ctx is done. memory may be nil. Run returns immediately if there are no receivers, and may be called
// again after it returns.
func (n *Notifier) Run(ctx context.Context, feed Feed, memory Memory) {
	if memory == nil {
		memory = noMemory{}
	}

	var group sync.WaitGroup
	for _, o := range n.outboxes {
		group.Go(func() { n.serve(ctx, o, feed, memory) })
	}
	group.Wait()
}

func (n *Notifier) serve(ctx context.Context, o *outbox, feed Feed, memory Memory) {
	tick := time.NewTicker(min(max(n.holdTime/3, time.Second), MaxScanInterval))
	defer tick.Stop()

	told := memory.Told(o.key())

	var repeated time.Time
	for {
		scan := feed(ctx)
		if ctx.Err() != nil {
			return
		}

		handedOver := memory.HandedOver(o.key())
		told = distinct(slices.Concat(told, handedOver))

		open := o.openAlerts(told, scan, memory.TeamOf)
		notice := o.changes(told, open)
		for i, a := range notice.Resolved {
			notice.Resolved[i].EndReason = scan.States[a.ID].EndReason
		}

		changed := len(notice.Firing)+len(notice.Resolved) > 0
		if o.alertmanager && (changed || time.Since(repeated) >= repeatAfter) {
			notice.Firing = open
		}

		unsent, delivered := n.send(ctx, o, notice)
		if delivered {
			told, repeated = openAfter(told, open, unsent), time.Now()
		}
		if delivered && entries(unsent) > 0 {
			o.wakeUp()
		}

		if delivered && changed || len(handedOver) > 0 {
			if err := memory.Remember(ctx, o.key(), storable(told)); err != nil && delivered && changed {
				n.log.WarnContext(ctx, "cannot record the delivered alerts; the next leader may send them again", slog.Any("error", err))
			}
		}

		select {
		case <-tick.C:
		case <-o.wake:
		case <-ctx.Done():
			return
		}
	}
}

// distinct keeps one version of each alert that several servers have sent. A failure wins.
func distinct(sent []client.Alert) []client.Alert {
	byID := make(map[string]client.Alert, len(sent))
	for _, a := range sent {
		if byID[a.ID].Severity != client.FactFail {
			byID[a.ID] = a
		}
	}

	return slices.SortedFunc(maps.Values(byID), diagnosis.Compare)
}

// maxSymptoms limits the symptoms that are sent inside their cause.
const maxSymptoms = 100

// selected returns the alerts that the receiver wants. A webhook gets one alert per incident, with the symptoms inside. An Alertmanager
// gets every alert, because it routes them to teams by their labels.
//
// Silenced alerts are included, so that the ones that were already sent show their silence. They are never part of an incident, so the
// other symptoms of a silenced cause are sent on their own.
func (o *outbox) selected(all []client.Alert) (out []client.Alert) {
	var audible []client.Alert

	for _, a := range all {
		switch {
		case slices.Contains(o.Ignore, a.Code) || a.ID == o.failureID():
		case a.Silenced == nil:
			audible = append(audible, a)
		default:
			out = append(out, a)
		}
	}

	for _, group := range diagnosis.Incidents(audible) {
		cause := group.Cause
		if cause.Severity = group.Severity(); o.alertmanager {
			out = append(out, group.Symptoms...)
		} else if n := min(len(group.Symptoms), maxSymptoms); n > 0 {
			cause.Symptoms = new(group.Symptoms[:n])
		}

		out = append(out, cause)
	}

	return slices.DeleteFunc(out, func(a client.Alert) bool { return !o.wants(a.Code, a.Severity) })
}

// storable returns a copy of the alerts that is small enough to store.
func storable(all []client.Alert) []client.Alert {
	all = slices.Clone(all)
	for i := range all {
		a := &all[i]
		a.Symptoms, a.Incident, a.URL, a.Acknowledged, a.Silenced = nil, "", "", nil, nil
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

// send delivers a notice along with any queued events, and reports whether anything was delivered. A webhook gets only as
// much as fits into one request. The rest is returned as unsent, and its events stay queued.
func (n *Notifier) send(ctx context.Context, o *outbox, notice client.Notice) (unsent client.Notice, delivered bool) {
	o.mu.Lock()
	if limited, ok := errors.AsType[*retryLaterError](o.failure); ok && time.Now().Before(limited.at) {
		o.mu.Unlock()
		return notice, false
	}
	notice.TrustDomain, notice.Events, o.events = n.trustDomain, o.events, nil
	o.mu.Unlock()

	part := notice
	if !o.alertmanager {
		part, unsent = split(notice)
	}

	var err error
	news := entries(part) > 0
	if news {
		err = o.deliver(ctx, part)
	}
	if err != nil {
		unsent = notice
	}

	o.mu.Lock()
	defer o.mu.Unlock()
	o.events = trimEvents(slices.Concat(unsent.Events, o.events))
	if err != nil {
		if ctx.Err() != nil {
			return unsent, false
		}
		if o.failure == nil {
			n.log.WarnContext(ctx, "cannot send alerts; retrying", slog.String("receiver", o.name), slog.Any("error", err))
		}
	}
	o.failure = err
	return unsent, news && err == nil
}
