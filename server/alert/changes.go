package alert

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

const (
	// changeLead is how long before the start of a problem a change is suspect.
	changeLead = 30 * time.Second
	// changeAge is how long a change is suspect if the start of the problem is unknown.
	changeAge = 15 * time.Minute
)

// A changeLog holds the recent changes to each service, newest first. It shares them with the timeline, so they are read-only.
type changeLog map[string][]*client.TimelineEvent

func newChangeLog(events []*client.TimelineEvent) changeLog {
	log := changeLog{}
	for _, e := range events {
		log[e.Service] = append(log[e.Service], e)
	}
	return log
}

func reroutes(e *client.TimelineEvent) bool {
	return e.Resource == client.KindRoute || e.Resource == client.KindServicePolicy
}

func deploys(e *client.TimelineEvent) bool { return e.Kind == client.TimelineRegistration }

// find returns the service's newest matching change in a time range.
func (l changeLog) find(service string, from, to time.Time, matches func(*client.TimelineEvent) bool) (client.TimelineEvent, bool) {
	i := slices.IndexFunc(l[service], func(e *client.TimelineEvent) bool { return matches(e) && !e.Time.Before(from) && !e.Time.After(to) })
	if i < 0 {
		return client.TimelineEvent{}, false
	}
	return *l[service][i], true
}

// mention returns a clause about a change just before the start of a problem, or "". Timing alone doesn't make a change the cause.
func (l changeLog) mention(s *service, since time.Time) string {
	e, ok := l.find(s.key, since.Add(-changeLead), since.Add(stepLength), func(e *client.TimelineEvent) bool { return reroutes(e) || deploys(e) })
	if !ok {
		return ""
	}
	if reroutes(&e) {
		return fmt.Sprintf("; this started right after its %s changed in revision %d", e.Resource, e.Revision)
	}
	return "; this started right after " + e.Summary
}

// blameChange reports the change to a route or a service policy, if any, since which the proxies themselves have been breaking calls.
func (in *inference) blameChange(s *service, since time.Time, r streak, effect, cause string, unless ...condition) {
	from, to := since.Add(-changeLead), since.Add(stepLength)
	if since.IsZero() {
		from, to = in.now.Add(-changeAge), in.survey.start.Add(stepLength)
	}
	if blamed := in.past.since("change/" + s.key); !blamed.IsZero() { // it stays the cause, even if the errors have paused
		from, to = blamed.Add(-changeLead), blamed
	} else if since.IsZero() && in.past.explainedSince(s.key, in.now.Add(-r.lingers())) {
		return // the calls belong to an incident that has just ended
	}
	e, ok := in.changes.find(s.key, from, to, reroutes)
	if !ok {
		return
	}
	f := in.newFinding(client.Alert{
		Code: "change", Severity: client.FactWarn, Service: s.key, Cause: cause,
		Summary: fmt.Sprintf("service %s: a change to its route or service policy (revision %d) made calls %s", s.name.Short(), e.Revision, effect),
		Remedy:  "if this is not intended, undo the change", Command: shell.Command("meshctl route undo %s", strconv.FormatUint(e.Revision, 10)),
	}, r, false, is(misrouted, s.key))
	f.Since, f.dueTo = e.Time, unless
	in.found = append(in.found, f)
}
