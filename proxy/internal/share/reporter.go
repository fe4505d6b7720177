package share

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
)

const (
	problemCode catalog.ProblemCode = "proxy_overloaded"

	// dataLoss is there because a client that sends and closes never sees the reset.
	dataLoss = "data that TCP clients have already sent may be lost"

	// clearAfter is how long a problem outlasts its last refusal.
	clearAfter = 30 * time.Second
	// logInterval is the minimum time between log lines about one problem.
	logInterval = 10 * time.Second
)

// Reporter turns refusals into rate-limited log lines, and into host problems, which become alerts. It is safe for concurrent use.
type Reporter struct {
	log *slog.Logger

	mu        sync.Mutex
	shortages map[shortageKey]*shortage
}

// shortageKey has no caller, so that remote hosts can't multiply the entries.
type shortageKey struct {
	resource Resource
	service  spiffe.ID
}

type shortage struct {
	user         User      // named in the problem
	userRefused  time.Time // when user was last refused
	last, logged time.Time
	unlogged     int
}

// NewReporter returns a Reporter without problems.
func NewReporter(log *slog.Logger) *Reporter {
	return &Reporter{log: log, shortages: map[shortageKey]*shortage{}}
}

// Report records that a user's work was refused or ended. detail is for the log, and may be empty.
func (r *Reporter) Report(resource Resource, user User, detail string) {
	count := r.count(resource, user)
	if count == 0 {
		return
	}

	log := r.log
	if detail != "" {
		log = log.With(slog.String("detail", detail))
	}

	if resource.losesData() {
		log = log.With(slog.String("consequence", dataLoss))
	}

	log.Warn("refusing work because the proxy is low on a resource",
		slog.String("resource", string(resource)), slog.String("refused", user.String()), slog.Int("count", count))
}

// count returns the number of refusals to log now, or 0.
func (r *Reporter) count(resource Resource, user User) int {
	r.mu.Lock()
	defer r.mu.Unlock()

	key := shortageKey{resource, user.Service}
	if r.shortages[key] == nil {
		r.shortages[key] = &shortage{}
	}

	s, now := r.shortages[key], time.Now()
	s.last = now
	s.unlogged++

	// Agents report a problem only once its text is stable.
	if user == s.user || now.Sub(s.userRefused) >= clearAfter {
		s.user, s.userRefused = user, now
	}

	if now.Sub(s.logged) < logInterval {
		return 0
	}

	count := s.unlogged
	s.logged, s.unlogged = now, 0

	return count
}

// Prolong keeps a resource's problems from clearing. Call it while the shortage lasts, because refused clients may stop trying.
func (r *Reporter) Prolong(resource Resource, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for key, s := range r.shortages {
		if key.resource == resource {
			s.last = now
		}
	}
}

// Problems returns a problem for each resource and local service with recent refusals, in a stable order.
func (r *Reporter) Problems(now time.Time) []catalog.Problem {
	r.mu.Lock()
	defer r.mu.Unlock()

	var problems []catalog.Problem
	for key, s := range r.shortages {
		if now.Sub(s.last) >= clearAfter {
			delete(r.shortages, key)
			continue
		}

		name, remedy := key.resource.describe()
		effect := "it is refusing " + s.user.String()
		if key.resource.losesData() {
			effect += ", so " + dataLoss
		}

		problem := catalog.Problem{
			Code: problemCode, Kind: catalog.ProblemKind(key.resource), Severity: catalog.SeverityError,
			Text: fmt.Sprintf("mesh-proxy is low on %s: %s → %s", name, effect, remedy),
		}
		if !key.service.IsZero() {
			problem.Service = nameOf(key.service).String()
		}

		problems = append(problems, problem)
	}

	slices.SortFunc(problems, func(a, b catalog.Problem) int { return cmp.Compare(a.Text, b.Text) })

	return problems
}

const (
	headroomCode catalog.ProblemCode = "proxy_capacity"

	// A warning starts at warnPercent of a capacity, because a lone caller can be refused at 80%. It ends below clearPercent.
	warnPercent, clearPercent = 70, 60
	// warnAfter is how long the usage must last, so that a burst raises no warning.
	warnAfter = time.Minute
)

// Headroom warns before a proxy runs out of connections or file descriptors. The zero value is ready to use. It is not safe for
// concurrent use.
type Headroom struct {
	connections, descriptors highUsage
}

// highUsage records since when a resource has been nearly exhausted.
type highUsage struct{ since time.Time }

// update reports whether the usage has been high for long enough.
func (h *highUsage) update(used, capacity int, now time.Time) bool {
	switch {
	case used == 0 || used*100 < capacity*clearPercent:
		h.since = time.Time{}
	case h.since.IsZero() && used*100 >= capacity*warnPercent:
		h.since = now
	}

	return !h.since.IsZero() && now.Sub(h.since) >= warnAfter
}

// Problems records the current usage, and returns a warning for each resource that is running out.
func (h *Headroom) Problems(used Amount, capacity Capacity, now time.Time) []catalog.Problem {
	var problems []catalog.Problem

	if h.connections.update(used.Connections, capacity.Connections, now) {
		problems = append(problems, runningOut(Connections))
	}

	if h.descriptors.update(used.Descriptors, capacity.Descriptors, now) {
		problems = append(problems, runningOut(Descriptors))
	}

	return problems
}

// runningOut has no figures in its text, because agents report a problem only once its text is stable.
func runningOut(resource Resource) catalog.Problem {
	name, remedy := resource.describe()

	return catalog.Problem{
		Code: headroomCode, Kind: catalog.ProblemKind(resource), Severity: catalog.SeverityWarning,
		Text: fmt.Sprintf("mesh-proxy is running out of %s: if the load grows, it will refuse its heaviest user → %s", name, remedy),
	}
}
