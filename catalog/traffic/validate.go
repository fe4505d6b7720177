package traffic

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/httptoken"
)

// Limits on one route or policy. Every caller's proxy stores it and scans its rules for every request.
const (
	maxRules = 128
	maxList  = 32
	maxBytes = 48 << 10
	maxCount = 1_000_000
)

// A checker collects problems. Its methods take the path of a field, or, where they check
// several, a prefix that is empty or ends in ".".
type checker struct{ catalog.Problems }

// Validate checks the spec in isolation and reports every problem; see catalog.FieldErrors. Review checks its references.
func (p ServicePolicy) Validate() error {
	var c checker
	sent := p
	sent.Settings = p.base() // agents receive a subset for each role, which counts toward the size
	c.spec(p.Namespace, p.Name, sent)
	c.settings("", p.Settings)
	c.roles(p)
	c.subsetRules(p)
	c.admission(p.Admission())
	c.rateLimitService(p.RateLimitService)
	c.atMost("ports", len(p.Ports), maxList)
	for i, port := range p.Ports {
		at := index("ports", i) + "."
		c.Under(at+"name", catalog.CheckLabel(port.Name))
		if slices.ContainsFunc(p.Ports[:i], func(o PortSettings) bool { return o.Name == port.Name }) {
			c.Add(at+"name", "%q is listed twice: remove one", port.Name)
		}
		c.settings(at, port.Settings)
	}
	for _, s := range p.scopes() {
		c.subset(s.at+"default_subset", p.Ref(), s.written.DefaultSubset, s.all)
		c.perTry(s.at, s.written, s.all)
	}
	return c.Err()
}

// A scope is the service-wide part of a policy, or the part for one port.
type scope struct {
	at, port     string
	written, all Settings
}

func (p ServicePolicy) scopes() []scope {
	all := []scope{{written: p.Settings, all: p.base()}}
	for i, port := range p.Ports {
		all = append(all, scope{index("ports", i) + ".", port.Name, port.Settings, port.over(p.base())})
	}
	return all
}

func (c *checker) spec(namespace, name string, whole any) {
	for _, f := range catalog.FieldErrors(catalog.Service{Namespace: namespace, Name: name}.Validate()) {
		c.Add(f.Field, "%s", f.Problem)
	}
	if raw, _ := json.Marshal(whole); len(raw) > maxBytes {
		c.Add("", "the resource is %d bytes as JSON, but at most %d are allowed", len(raw), maxBytes)
	}
}

func (c *checker) settings(at string, s Settings) {
	c.atMost(at+"subsets", len(s.Subsets), maxList)
	for _, name := range slices.Sorted(maps.Keys(s.Subsets)) {
		c.Under(at+"subsets."+name, catalog.CheckLabel(name))
		c.Under(at+"subsets."+name, catalog.CheckMeta(s.Subsets[name]))
	}
	c.atMost(at+"failover", len(s.Failover), maxList)
	for i, b := range s.Failover {
		c.backend(index(at+"failover", i), b, true)
	}
	c.failoverRules(at+"failover_rules", s.FailoverRules)
	c.Under(at+"timeouts", s.Timeouts.values().Validate())
	c.retry(at+"retry", s.Retry)
	c.between(at+"retry_budget.percent", s.RetryBudget.Percent, 1, 100)
	c.between(at+"retry_budget.min_per_second", s.RetryBudget.MinPerSecond, 1, maxCount)
	c.Under(at+"limits", s.Limits.Validate())
	c.between(at+"limits.requests_per_instance", s.Limits.RequestsPerInstance, 1, maxCount)
	c.between(at+"ejection.failures", s.Ejection.Failures, 1, maxCount)
	c.between(at+"ejection.success_percent", s.Ejection.SuccessPercent, 1, 100)
	c.between(at+"ejection.min_requests", s.Ejection.MinRequests, 1, maxCount)
	c.between(at+"ejection.margin", s.Ejection.Margin, 1, 100)
	c.between(at+"ejection.max_percent", s.Ejection.MaxPercent, 1, 100)
	c.Timeout(at+"ejection.backoff", catalog.Duration(s.Ejection.Backoff.Max))
	oneOf(c, at+"balance", s.Balance, PeakEWMA, LeastRequest, RoundRobin, Random, RingHash, Maglev)
	oneOf(c, at+"zones", s.Zones, ZonesProportional, ZonesPrefer, ZonesOff)
	oneOf(c, at+"deadline", s.Deadline, DeadlineCheck, DeadlineFollow)
	c.rateLimit(at+"rate_limit", s.RateLimit)
	c.peerFailover(at+"peer_failover", s.PeerFailover)
	c.key(at+"hash_on", s.HashOn)
	switch keyed := s.HashOn != (Key{}); {
	case s.Balance.Hashes() && !keyed:
		c.Add(at+"balance", "%s requires a hash key: add one, such as hash_on = { header = \"x-user\" }", s.Balance)
	case keyed && !s.Balance.Hashes():
		c.Add(at+"hash_on", "has no effect unless balance is \"ring_hash\" or \"maglev\" in the same block")
	}
	s = s.WithDefaults()
	c.Timeout(at+"slow_start", *s.SlowStart)
	c.Timeout(at+"max_connection_age", *s.MaxConnectionAge)
}

func (c *checker) retry(at string, r Retry) {
	c.Under(at, catalog.Retry{Attempts: r.Attempts}.Validate())
	c.Under(at, intentions.Rule{Action: intentions.Allow, Methods: r.Methods}.Validate())
	c.Timeout(at+".backoff", catalog.Duration(r.Backoff.Max))
	for i, on := range r.On {
		if !new(Retries).add(on) {
			c.Add(index(at+".on", i), "unknown retry condition %q%s: use 5xx, gateway_error, reset, timeout, a status from 400 to 599, or a gRPC status such as unavailable; requests that never reached an application are always retried",
				on, didYouMean(on, append([]string{on5xx, onGateway, onReset, onTimeout}, grpcCodes[1:]...)))
		}
	}
}

// perTry rejects a retry that can never happen, but only in a block that sets one of the fields involved.
func (c *checker) perTry(at string, written, all Settings) {
	concerned := len(written.Retry.On) > 0 || written.Timeouts.PerTry != nil
	if concerned && slices.Contains(all.Retry.On, onTimeout) && all.Timeouts.values().PerTry == 0 {
		c.Add(at+"retry.on", "\"timeout\" requires timeouts.per_try: otherwise the first attempt uses up the entire request timeout")
	}
}

// subset checks that a service with these settings has the named subset.
func (c *checker) subset(at string, service catalog.Name, name string, s Settings) {
	if _, ok := s.Subsets[name]; !ok && name != "" {
		c.Add(at, "%s has no subset %q%s: define the subset in its service_policy", service.Short(), name, has(slices.Sorted(maps.Keys(s.Subsets))))
	}
}

// backend checks the names in a backend. If another is set, the backend must not be empty.
func (c *checker) backend(at string, b Backend, another bool) {
	if another && b == (Backend{}) {
		c.Add(at, "is empty: specify a subset, a service or a port")
	}
	if _, ok := b.withoutPeer(); ok {
		c.Add(at+".service", "%s is in a peer mesh, which only the destinations in a rule's \"to\" can be: to fail over to a peer mesh, use peer_failover", b.Service)
	} else if b.Service != "" {
		_, err := catalog.ParseName(b.Service)
		c.Under(at+".service", err)
	}
	c.optionalLabel(at+".port", b.Port)
	c.optionalLabel(at+".subset", b.Subset)
}

func (c *checker) key(at string, k Key) {
	if count(k.Header != "", k.Cookie != "", k.JWTClaim != "", k.Source, k.Path, k.Query != "") > 1 {
		c.Add(at, "header, cookie, jwt_claim, source, path and query are mutually exclusive: keep only one")
	}
	if name := k.Header + k.Cookie; name != "" && !httptoken.Valid(name) {
		c.Add(at, "invalid header or cookie name %q: use a name such as \"x-user\"", name)
	}
	if strings.ContainsFunc(k.Query, func(r rune) bool { return unicode.IsControl(r) || strings.ContainsRune("?&=", r) }) {
		c.Add(at+".query", "invalid parameter name %q: use only the name, such as \"room\"", k.Query)
	}
	switch {
	case k.TTL == nil:
	case k.Cookie == "":
		c.Add(at+".ttl", "applies only to cookies: name the cookie that the proxy should set, such as cookie = \"route\"")
	case *k.TTL != 0 && k.TTL.Std() < time.Second:
		c.Add(at+".ttl", "%s is too short: use at least \"1s\", or \"0s\" for a cookie that lasts until the browser closes", *k.TTL)
	}
}

// stickyKey checks a key that selects a version.
func (c *checker) stickyKey(at string, k Key) {
	if k.TTL != nil {
		c.Add(at+".ttl", "is not supported here: set the cookie in hash_on instead, which also keeps each client on one version")
		return
	}
	c.key(at, k)
}

func (c *checker) optionalLabel(at, v string) {
	if v != "" {
		c.Under(at, catalog.CheckLabel(v))
	}
}

// between checks the range of an optional number.
func (c *checker) between(at string, v, low, high int) {
	if v != 0 && (v < low || v > high) {
		c.Add(at, "%d is out of range: must be between %d and %d", v, low, high)
	}
}

func (c *checker) atMost(at string, n, limit int) {
	if n > limit {
		c.Add(at, "has %d entries, but at most %d are allowed", n, limit)
	}
}

// oneOf checks an optional enum value.
func oneOf[T ~string](c *checker, at string, v T, known ...T) {
	if v == "" || slices.Contains(known, v) {
		return
	}
	var words []string
	for _, k := range known {
		words = append(words, string(k))
	}
	c.Add(at, "unknown value %q%s: must be one of %s", v, didYouMean(string(v), words), strings.Join(words, ", "))
}

func has(names []string) string {
	if len(names) == 0 {
		return ""
	}
	return " (it has " + strings.Join(names, ", ") + ")"
}

func count(conditions ...bool) (n int) {
	for _, holds := range conditions {
		if holds {
			n++
		}
	}
	return n
}

// didYouMean returns ` (did you mean "x"?)`, or "" if no candidate is similar. The catalog's copy is unexported to keep it out of the SDK.
func didYouMean(name string, candidates []string) string {
	closest := catalog.Closest(name, candidates)
	if closest == "" {
		return ""
	}
	return fmt.Sprintf(" (did you mean %q?)", closest)
}
