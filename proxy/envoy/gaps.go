package envoy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// maxSeparators limits the "-" and "_" characters in a header name. Envoy is given every spelling
// that an application could treat as that name, and n separators give 2^n spellings.
const maxSeparators = 4

const cookieGap = "Envoy only hashes the affinity cookie, so a client can move after its first request, and when instances are added"

// Sees reports whether Envoy's policy sees a header as mesh-proxy's does. Envoy adds, changes or
// removes some before it decides.
func Sees(header string) bool {
	name := strings.ReplaceAll(strings.ToLower(header), "_", "-")
	changed := []string{
		"connection", "content-length", "expect", "http2-settings", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade",
		"x-forwarded-client-cert", "x-forwarded-for", "x-forwarded-port", "x-forwarded-proto", "x-request-id",
	}
	return !slices.Contains(changed, name) && !strings.HasPrefix(name, "mesh-") && !strings.HasPrefix(name, "x-envoy-") &&
		strings.Count(name, "-") <= maxSeparators
}

// IntentionGaps describes where Envoy denies more than an intention does, apart from differences
// that affect every request.
func IntentionGaps(i intentions.Intention) (gaps []string) {
	i, decides := i.Enforced()
	if !decides {
		return []string{"Envoy doesn't record what an intention in observe mode would do"}
	}
	for _, phase := range i.Phases() {
		for _, gap := range phaseGaps(phase) {
			if !slices.Contains(gaps, gap) {
				gaps = append(gaps, gap)
			}
		}
	}
	return gaps
}

func phaseGaps(i intentions.Intention) (gaps []string) {
	if i.JWT != nil {
		return []string{"Envoy doesn't validate JWTs, so it denies all of these calls"}
	}
	for n, r := range i.Rules {
		result := "the rule never matches"
		if r.Action == intentions.Deny {
			result = "the rule denies requests regardless of that condition"
		}
		if r.JWT != nil {
			gaps = append(gaps, fmt.Sprintf("rules[%d]: Envoy doesn't validate JWTs, so %s", n, result))
		}
		for _, h := range r.Headers {
			if !Sees(h.Name) {
				gaps = append(gaps, fmt.Sprintf("rules[%d]: Envoy can't match on the %s header, so %s", n, h.Name, result))
			}
		}
	}
	return gaps
}

// Rules returns an intention's rules as Envoy enforces them. An allow rule with a condition that
// Envoy can't check is omitted, and a deny rule applies without that condition.
func Rules(i intentions.Intention) (rules []intentions.Rule) {
	if i.JWT != nil {
		return nil
	}
	unseen := func(h intentions.HeaderMatch) bool { return !Sees(h.Name) }
	for _, r := range i.Rules {
		if r.Action == intentions.Allow && (r.JWT != nil || slices.ContainsFunc(r.Headers, unseen)) {
			continue
		}
		r.JWT, r.Headers = nil, slices.DeleteFunc(slices.Clone(r.Headers), unseen)
		rules = append(rules, r)
	}
	return rules
}

// Matches reports whether Envoy can evaluate a route rule's conditions. If not, it denies every
// request that meets the remaining conditions.
func Matches(r *traffic.Rule) bool {
	return !slices.ContainsFunc(r.Match.Query, func(q intentions.HeaderMatch) bool { return q.Invert })
}

// RouteGaps describes where a caller's Envoy deviates from the rules of a route.
func RouteGaps(rules []traffic.Rule, overrides bool) (gaps []string) {
	for n := range rules {
		r := &rules[n]
		if name := unknownField(r.Match); name != "" {
			gaps = append(gaps, fmt.Sprintf("rules[%d]: Envoy doesn't support the %s condition, so it denies all calls that use this route", n, name))
		}
		if r.UsesGroups() {
			gaps = append(gaps, fmt.Sprintf("rules[%d]: Envoy can't check that capture groups produce a safe path, so it denies all requests that match this rule", n))
		}
		if !Matches(r) {
			gaps = append(gaps, fmt.Sprintf("rules[%d]: Envoy can't invert a query condition, so it denies all requests that match the other conditions", n))
		}
		for _, field := range named(
			field{"mirror", r.Mirror != nil}, field{"fault", r.Fault != nil}, field{"sticky", !hashes(r.Sticky)}, field{"hash_on", !hashes(r.HashOn)},
		) {
			gaps = append(gaps, fmt.Sprintf("rules[%d]: Envoy ignores this %s setting", n, field))
		}
		if r.HashOn.TTL != nil {
			gaps = append(gaps, fmt.Sprintf("rules[%d]: %s", n, cookieGap))
		}
	}
	if overrides {
		gaps = append(gaps, "Envoy doesn't support override_from, so it denies requests whose mesh-route header names this service")
	}
	return gaps
}

// SettingsGaps says which settings of a service policy a caller's Envoy ignores.
func SettingsGaps(s traffic.Settings) (gaps []string) {
	for _, field := range named(field{"peer_failover", s.PeerFailover != nil}, field{"this hash_on setting", !hashes(s.HashOn)}) {
		gaps = append(gaps, "Envoy ignores "+field)
	}
	if s.HashOn.TTL != nil {
		gaps = append(gaps, cookieGap)
	}
	return gaps
}

// CalleeGaps returns the reasons that a destination's Envoy keeps a port closed, if any.
func CalleeGaps(c traffic.Callee, a traffic.Admission) (gaps []string) {
	if len(c.RateLimits) > 0 {
		gaps = append(gaps, "Envoy can't share a rate_limit with other hosts, so it keeps the port closed")
	}
	for _, f := range a.Filters {
		gaps = append(gaps, "Envoy can't run the filter "+f.Name+", so it keeps the port closed")
	}
	return gaps
}

// SubsetRuleGaps describes how a caller's Envoy deviates from a service's subset rules.
func SubsetRuleGaps(rules []traffic.SubsetRule) []string {
	for _, rule := range rules {
		if !rule.KeepSessions {
			return []string{"Envoy doesn't close TCP sessions when their instance leaves a subset"}
		}
	}

	return nil
}

// RoleGaps describes how a destination's Envoy deviates from a service's instance roles.
func RoleGaps(roles traffic.Roles) []string {
	if len(roles) == 0 {
		return nil
	}
	return []string{"when an instance loses its role, Envoy closes its sessions only after the drain period, and ignores keep_sessions"}
}

// hashes reports whether Envoy supports the hash key. An empty key is supported.
func hashes(k traffic.Key) bool { return k.JWTClaim == "" && !k.Source }

type field struct {
	name string
	set  bool
}

// named returns the names of the fields that are set.
func named(fields ...field) (names []string) {
	for _, f := range fields {
		if f.set {
			names = append(names, f.name)
		}
	}
	return names
}
