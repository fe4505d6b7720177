package proxyhost

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// lossRetention is how long a problem outlasts its last loss. It is well above the default hold time of alerts.
	lossRetention = 5 * time.Minute
	// lossRefresh is the minimum time between changes to a problem's count, each of which is a write on the servers.
	lossRefresh = 10 * time.Second
	// maxLossPairs limits the pairs of services that get their own problem, because a host can report only a few.
	maxLossPairs = 8
)

// Losses turns lost connections and proxy crashes into host problems, which outlive the process that caused them. The zero value is
// ready to use, and it is safe for concurrent use.
type Losses struct {
	changed changes.Signal

	mu      sync.Mutex
	totals  []*lossTotal
	crashes []crash
}

// lossPair identifies a caller and its destination, as in proxy.Loss. The zero value stands for all pairs beyond maxLossPairs.
type lossPair struct {
	source, destination spiffe.ID
	listener, peer      string
}

type lossTotal struct {
	lossPair
	count   int
	reasons []string
	last    time.Time

	problem   catalog.Problem
	refreshed time.Time
}

type crash struct {
	session string
	at      time.Time
}

// Changed returns a channel that is closed at the next loss or crash.
func (l *Losses) Changed() <-chan struct{} { return l.changed.Next() }

// Add records a loss.
func (l *Losses) Add(loss proxy.Loss) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.expire()

	total := l.totalOf(lossPair{loss.Source, loss.Destination, loss.Listener, loss.Peer})
	total.count += loss.Count
	total.last = time.Now()

	if !slices.Contains(total.reasons, loss.Reason) {
		total.reasons = append(total.reasons, loss.Reason)
	}

	if total.refreshed.IsZero() { // Problems polls for the rest
		l.changed.Announce()
	}
}

// totalOf finds or adds a pair's total. l.mu must be held.
func (l *Losses) totalOf(pair lossPair) *lossTotal {
	if i := slices.IndexFunc(l.totals, func(t *lossTotal) bool { return t.lossPair == pair }); i >= 0 {
		return l.totals[i]
	}

	if len(l.totals) >= maxLossPairs && pair != (lossPair{}) {
		return l.totalOf(lossPair{})
	}

	total := &lossTotal{lossPair: pair}
	l.totals = append(l.totals, total)

	return total
}

// HungUp records a process that closed its connection to the agent without a goodbye. That counts as a crash, unless the process
// was serving no clients or Problems sees it again.
func (l *Losses) HungUp(process feed.ProxyStatus) {
	if !accepting(process) && (process.State != feed.Draining || process.Open == 0) {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	l.expire()
	l.crashes = append(l.crashes, crash{session: process.Session, at: time.Now()})
	l.changed.Announce()
}

// expire forgets what is older than lossRetention. l.mu must be held.
func (l *Losses) expire() {
	l.totals = slices.DeleteFunc(l.totals, func(t *lossTotal) bool { return time.Since(t.last) >= lossRetention })
	l.crashes = slices.DeleteFunc(l.crashes, func(c crash) bool { return time.Since(c.at) >= lossRetention })
}

// Problems returns the recent losses and crashes. processes is the current status of the proxy's processes. Call it about once a
// second while it returns any.
func (l *Losses) Problems(processes []feed.ProxyStatus) (problems []catalog.Problem) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.expire()

	l.crashes = slices.DeleteFunc(l.crashes, func(c crash) bool {
		return slices.ContainsFunc(processes, func(p feed.ProxyStatus) bool {
			return p.Session == c.session && !p.Disconnected && p.Since.After(c.at)
		})
	})
	if len(l.crashes) > 0 {
		problems = append(problems, catalog.Problem{
			Code: catalog.ProblemDataLost, Kind: "crash", Severity: catalog.SeverityWarning,
			Text: "mesh-proxy crashed or was killed, so data may be lost: clients that had already sent their data and closed saw no error" +
				" → check the proxy's log for the cause, and resend any missing data",
		})
	}

	for _, total := range l.totals {
		if time.Since(total.refreshed) >= lossRefresh {
			total.problem, total.refreshed = total.describe(), time.Now()
		}

		problems = append(problems, total.problem)
	}

	return problems
}

func (t *lossTotal) describe() catalog.Problem {
	problem := catalog.Problem{Code: catalog.ProblemDataLost, Kind: "undelivered", Severity: catalog.SeverityWarning}

	route := "from other services"
	if !t.source.IsZero() {
		source := catalog.Name{Namespace: t.source.Namespace, Name: t.source.Name}
		problem.Service, route = source.String(), "from "+source.Short()
	}

	switch {
	case !t.destination.IsZero():
		problem.Subject = t.destinationName()
		route += " to " + problem.Subject
	case t.listener != "":
		problem.Subject = t.listener
		route += " through " + proxy.Describe(t.listener)
	}

	problem.Text = fmt.Sprintf("connections %s were accepted but not delivered, so data may be lost: %d failed with %s → resend any missing data",
		route, t.count, strings.Join(t.reasons, ", "))

	return problem
}

// destinationName returns a service's name as users write it, or the SPIFFE ID of anything else.
func (p lossPair) destinationName() string {
	to := p.destination
	if to.Kind != spiffe.KindService || to.TrustDomain != p.source.TrustDomain && p.peer == "" {
		return to.String()
	}

	return catalog.WithPeer(p.peer, catalog.Name{Namespace: to.Namespace, Name: to.Name}.Short())
}
