package server

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/internal/notify"
	"github.com/meshd/meshd/server/meshpb"
)

// One server at a time is on duty: it scans for alerts, records incidents and sends notifications. That is the leader. Without a leader,
// it is the deputy: the reachable server with the lowest name.
const (
	// leaderCheckInterval is how often a server checks whether there is a leader.
	leaderCheckInterval = 2 * time.Second
	// deputyAfter is how long there must be no leader before a deputy takes over. Ordinary elections are much shorter.
	deputyAfter = 10 * time.Second
	// markCleanupInterval is how often the leader deletes expired silences and acknowledgments.
	markCleanupInterval = time.Minute
)

// A dutyStatus is the response to the AlertDuty RPC.
type dutyStatus struct {
	HasLeader bool `json:"has_leader,omitempty"`
}

// serveAlertDuty handles the AlertDuty RPC.
func (m *member) serveAlertDuty(ctx context.Context, _ []byte) ([]byte, error) {
	if m.Address() == "" {
		return nil, errStarting
	}

	return json.Marshal(dutyStatus{HasLeader: m.alerts.hasLeader(ctx)})
}

// lead puts this server on duty, and cleans up silences and acknowledgments, until ctx is done.
func (a *alerts) lead(ctx context.Context) error {
	var group sync.WaitGroup
	defer group.Wait()

	group.Go(func() {
		if a.notifier.HasReceivers() {
			a.fetchSent(ctx)
		}

		a.serveDuty(ctx, true)
	})

	repeat(ctx, markCleanupInterval, func() {
		if err := a.incidents.CleanUp(ctx, a.m.state); err != nil && ctx.Err() == nil {
			a.m.log.WarnContext(ctx, "cannot delete expired silences and acknowledgments; retrying", slog.Any("error", err))
		}
	})

	return nil
}

// run does the part of alerting that every server does, until ctx is done.
func (a *alerts) run(ctx context.Context) error {
	var group sync.WaitGroup
	defer group.Wait()

	group.Go(func() { a.incidents.Journal.Run(ctx, a.m.journalPeers(meshpb.Peer_PushIncidents_FullMethodName)) })
	group.Go(func() { a.handovers.Journal.Run(ctx, a.m.journalPeers(meshpb.Peer_PushHandovers_FullMethodName)) })
	group.Go(func() { a.standBy(ctx) })

	// With receivers, the notifier's scans are recorded. The timer isn't tied to a term, so frequent elections can't starve it.
	if !a.notifier.HasReceivers() {
		group.Go(func() {
			repeat(ctx, notify.MaxScanInterval, func() {
				if a.term.Load() != nil {
					a.monitor.Poll(ctx)
				}
			})
		})
	}

	notify.NewNotifier(a.m.config.Alerts, a.m.config.TrustDomain, a.m.log).Run(ctx, a.isolation.Poll, nil)

	return nil
}

// repeat calls step after each interval, until ctx is done.
func repeat(ctx context.Context, interval time.Duration, step func()) {
	tick := time.NewTicker(interval)
	defer tick.Stop()

	for {
		select {
		case <-tick.C:
			step()
		case <-ctx.Done():
			return
		}
	}
}

// serveDuty records and sends alerts until ctx is done. A new leader waits here until it has stopped being the deputy.
func (a *alerts) serveDuty(ctx context.Context, leader bool) {
	select {
	case a.duty <- struct{}{}:
		defer func() { <-a.duty }()
	case <-ctx.Done():
		return
	}

	a.term.Store(&lifecycle.Term{Started: time.Now(), Leader: leader})
	defer a.term.Store(nil)

	memory := notify.ClusterMemory{State: a.m.state, Incidents: a.incidents, Handovers: a.handovers, LinkTo: a.linkTo, Leader: leader}
	if leader {
		a.notifier.Run(ctx, a.notifiableAsLeader, memory)
	} else {
		a.notifier.Run(ctx, a.notifiableWithoutLeader, memory)
	}

	<-ctx.Done()
}

// standBy puts this server on duty whenever it is the deputy, until ctx is done.
func (a *alerts) standBy(ctx context.Context) {
	var group sync.WaitGroup
	defer group.Wait()

	var resign context.CancelFunc
	lastLeader := time.Now()

	repeat(ctx, leaderCheckInterval, func() {
		if a.hasLeader(ctx) {
			lastLeader = time.Now()
		}

		deputy := time.Since(lastLeader) >= deputyAfter && a.firstInLine(ctx)

		switch {
		case deputy && resign == nil:
			a.m.log.InfoContext(ctx, "there is no leader; this server now records incidents and sends alerts")

			var term context.Context
			term, resign = context.WithCancel(ctx)
			group.Go(func() { a.serveDuty(term, false) })
		case !deputy && resign != nil:
			resign()
			resign = nil
		}
	})
}

// hasLeader reports whether this server is in contact with a leader, which may be itself.
func (a *alerts) hasLeader(ctx context.Context) bool {
	if a.m.contact() >= leaderCheckInterval {
		return false
	}

	return a.m.leading() || slices.ContainsFunc(a.m.Members(ctx, false), func(m client.Member) bool { return m.Leader })
}

// firstInLine reports whether no reachable server has a leader or a lower name.
func (a *alerts) firstInLine(ctx context.Context) bool {
	for name, response := range a.askPeers(ctx, meshpb.Peer_AlertDuty_FullMethodName) {
		var status dutyStatus
		if json.Unmarshal(response, &status) == nil && (status.HasLeader || name < a.m.name) {
			return false
		}
	}

	return true
}

// Term implements alert.Ledger.
func (a *alerts) Term() lifecycle.Term { return *cmp.Or(a.term.Load(), &lifecycle.Term{}) }

// States implements alert.Ledger.
func (a *alerts) States(now time.Time) lifecycle.Table { return a.incidents.States(now) }

// Record implements alert.Ledger.
func (a *alerts) Record(scan lifecycle.Scan, leader bool) {
	a.incidents.Record(scan, leader, a.marks())
}

func (a *alerts) marks() *incident.Marks { return incident.MarksOf(a.m.state.Snapshot(), time.Now()) }

// notifiable returns a scan whose alerts have their links, acknowledgments and silences.
func (a *alerts) notifiable(ctx context.Context) lifecycle.Scan {
	scan := a.monitor.Poll(ctx)

	scan.Alerts = a.incidents.Annotate(scan.Alerts, a.marks())
	for i, one := range scan.Alerts {
		scan.Alerts[i].URL = a.linkTo(one.Incident)
	}

	return scan
}

// notifiableAsLeader first contacts the other servers, so that a leader that was paused and replaced finds out before it sends anything.
func (a *alerts) notifiableAsLeader(ctx context.Context) lifecycle.Scan {
	a.catchUp(ctx)

	return a.notifiable(ctx)
}

// fetchSent finds out what the previous leader and any deputy have sent. After an outage, replication may not have resumed yet.
func (a *alerts) fetchSent(ctx context.Context) {
	a.catchUp(ctx)

	for _, response := range a.askPeers(ctx, meshpb.Peer_AlertHandovers_FullMethodName) {
		_, _ = a.handovers.Journal.Receive(response) // on failure, an alert may be sent twice
	}
}

// catchUp waits briefly for the latest state.
func (a *alerts) catchUp(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, leaderCheckInterval)
	defer cancel()

	_, _ = a.m.state.Fresh(ctx) // on failure, sending an alert twice is better than not sending it
}

// notifiableWithoutLeader leaves out the alerts about the missing leader, which each server sends itself.
func (a *alerts) notifiableWithoutLeader(ctx context.Context) lifecycle.Scan {
	own := a.isolation.Alerts(ctx)
	scan := a.notifiable(ctx)

	scan.Alerts = slices.DeleteFunc(scan.Alerts, func(one client.Alert) bool {
		return one.Code == codeNoLeader || slices.ContainsFunc(own, func(other client.Alert) bool { return other.ID == one.ID })
	})

	return scan
}

// linkTo returns the address of an incident in the web UI, or "" if there is none.
func (a *alerts) linkTo(id string) string {
	base := strings.TrimSuffix(strings.TrimSuffix(a.m.config.Alerts.ExternalURL, "/"), "/ui")

	if ui := a.m.live.now().UI; base == "" && ui.enabled() {
		if host, port, err := net.SplitHostPort(a.m.Address()); err == nil {
			if len(ui.Names) > 0 { // browsers trust the certificate for this name
				host = ui.Names[0]
			}

			base = "https://" + net.JoinHostPort(host, port)
		}
	}

	if base == "" || id == "" {
		return ""
	}

	return base + "/ui/#/incidents?id=" + id
}
