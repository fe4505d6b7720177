package traffic

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/httptoken"
)

// A RateLimit limits the combined rate of requests, or of new TCP connections, across all instances of a
// service. A request must be within every rate that is set.
type RateLimit struct {
	Total Rate `json:"total,omitzero"`
	// PerSource is for each calling service.
	PerSource Rate       `json:"per_source,omitzero"`
	PerHeader HeaderRate `json:"per_header,omitzero"`
}

// A HeaderRate is a rate limit that applies separately to each value of a header. Requests without the header
// share one limit.
type HeaderRate struct {
	Name string `json:"name"`
	Rate Rate   `json:"rate"`
}

// A Rate is Count requests per Period, written as "300/s", "20/m" or "50/10s". After an idle period, a burst
// of up to Count requests is allowed.
type Rate struct {
	Count  int
	Period time.Duration
}

// The bounds of a Rate. Counts are kept in memory only, so a long period would be a quota
// that each restart refills.
const (
	maxRate   = 100_000_000
	minPeriod = 10 * time.Millisecond
	maxPeriod = time.Hour
)

// PerSecond returns the average rate.
func (r Rate) PerSecond() float64 { return float64(r.Count) / r.Period.Seconds() }

func (r Rate) String() string {
	period := catalog.Duration(r.Period).String()
	if len(period) == len("1s") {
		period = strings.TrimPrefix(period, "1")
	}
	return strconv.Itoa(r.Count) + "/" + period
}

// MarshalText implements encoding.TextMarshaler; it never fails.
func (r Rate) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (r *Rate) UnmarshalText(text []byte) error {
	count, period, _ := strings.Cut(string(text), "/")
	if period = strings.TrimSpace(period); len(period) == 1 {
		period = "1" + period
	}
	n, errCount := strconv.Atoi(strings.TrimSpace(count))
	d, errPeriod := catalog.ParseDuration(period)
	if errCount != nil || errPeriod != nil {
		return fmt.Errorf(`invalid rate %q: expected an integer and a period, such as "300/s", "20/m" or "50/10s"`, text)
	}
	*r = Rate{n, d}
	return r.check()
}

func (r Rate) check() error {
	switch {
	case r.Count < 1 || r.Count > maxRate:
		return fmt.Errorf("invalid rate %q: the count must be between 1 and %d; to block all requests, use an intention", r, maxRate)
	case r.Period < minPeriod || r.Period > maxPeriod:
		return fmt.Errorf("invalid rate %q: the period must be between 10ms and 1h", r)
	default:
		return nil
	}
}

// A ScopedLimit is a RateLimit with its scope: the requests that match Rule, the requests to Port, or, if
// neither is set, the requests to all ports without their own limit.
type ScopedLimit struct {
	Port string `json:"port,omitempty"`
	Rule string `json:"rule,omitempty"`
	RateLimit
}

// Scope returns a name that identifies the limit within its service.
func (l ScopedLimit) Scope() string {
	switch {
	case l.Rule != "":
		return "rule/" + l.Rule
	case l.Port != "":
		return "port/" + l.Port
	default:
		return "service"
	}
}

// RateLimits returns the policy's rate limits, with the service-wide limit last.
func (p ServicePolicy) RateLimits() (all []ScopedLimit) {
	for _, port := range p.Ports {
		if port.RateLimit != nil {
			all = append(all, ScopedLimit{Port: port.Name, RateLimit: *port.RateLimit})
		}
	}
	if p.RateLimit != nil {
		all = append(all, ScopedLimit{RateLimit: *p.RateLimit})
	}
	return all
}

// RateLimits returns the rules' rate limits.
func (r Route) RateLimits() (all []ScopedLimit) {
	for i := range r.Rules {
		if rule := &r.Rules[i]; rule.RateLimit != nil {
			all = append(all, ScopedLimit{Rule: rule.Name, RateLimit: *rule.RateLimit})
		}
	}
	return all
}

// rateLimits returns the limits that can apply to a request to port. A rule for one port may send requests to another, so every
// port gets the limits of all rules.
func (s Specs) rateLimits(port string) []ScopedLimit {
	all, own := s.Route.RateLimits(), s.Policy.RateLimits()
	if i := slices.IndexFunc(own, func(l ScopedLimit) bool { return l.Port == port || l.Port == "" }); i >= 0 {
		all = append(all, own[i])
	}
	return all
}

func (c *checker) rateLimit(at string, l *RateLimit) {
	if l == nil {
		return
	}
	if *l == (RateLimit{}) {
		c.Add(at, `has no limits: set total, per_source or per_header, such as total = "300/s"`)
	}
	rate := func(field string, r Rate) {
		if r != (Rate{}) {
			c.Under(at+field, r.check())
		}
	}
	rate(".total", l.Total)
	rate(".per_source", l.PerSource)
	rate(".per_header.rate", l.PerHeader.Rate)
	switch h := l.PerHeader; {
	case h == HeaderRate{}:
	case !httptoken.Valid(h.Name):
		c.Add(at+".per_header.name", `invalid header name %q: use a name such as "x-api-key"`, h.Name)
	case strings.HasPrefix(strings.ToLower(h.Name), "mesh-"):
		c.Add(at+".per_header.name", "headers that start with mesh- are reserved: use per_source to limit each caller separately")
	case h.Rate == Rate{}:
		c.Add(at+".per_header.rate", `missing: specify a rate such as "10/s"`)
	}
}

// ruleLimit checks that the service's own proxies can count what a rule matches.
func (c *checker) ruleLimit(at string, own catalog.Name, r *Rule) {
	c.rateLimit(at+"rate_limit", r.RateLimit)
	switch {
	case r.RateLimit == nil:
	case r.Name == "":
		c.Add(at+"rate_limit", `requires a named rule, because hosts share the limit by rule name: add a name, such as name = "search"`)
	case r.Redirect != nil || slices.ContainsFunc(r.To, func(d Destination) bool { return !d.isOwn(own) }):
		c.Add(at+"rate_limit", "counts only requests that reach %s, but this rule sends them elsewhere: set the limit on the service that receives them", own.Short())
	}
}
