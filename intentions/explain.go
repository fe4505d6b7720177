package intentions

import (
	"fmt"
	"strings"

	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/internal/abbrev"
)

// An Explanation is an authorization decision with the details needed to explain it to a user.
type Explanation struct {
	Decision Decision
	// Intention is the deciding intention, or the zero value if there is none.
	Intention Intention
	// Rules are the results of the evaluated rules, in order. If Decision.Reason is ReasonRule, the last one
	// matched.
	Rules []RuleResult
}

// A RuleResult is the result of evaluating one rule against a request.
type RuleResult struct {
	// Index is the rule's zero-based position.
	Index int
	Rule  Rule
	// Matched is true for the rule that decided.
	Matched bool
	// Why names the first condition that failed; empty for a match.
	Why string
	// Note says why a deny rule matched a request that it doesn't spell out, such as "/Admin" for "/admin". It is otherwise empty.
	Note string
}

// String returns one line, such as
//
//	intention web → api, rule 1 of 1 "allow GET,HEAD /v1/*": POST is not a listed method → deny
func (e Explanation) String() string {
	verdict := " → " + string(Deny)
	if e.Decision.Allowed {
		verdict = " → " + string(Allow)
	}
	if e.Decision.Read != "" {
		verdict = fmt.Sprintf("; an application might interpret the path as %q%s", e.Decision.Read, verdict)
	}
	head := "intention " + e.Decision.Key.String()
	total := len(e.Intention.Rules)
	switch e.Decision.Reason {
	case ReasonAction:
		return head + verdict
	case ReasonRule:
		if n := len(e.Rules); n > 0 {
			if note := e.Rules[n-1].Note; note != "" {
				verdict = ": " + note + verdict
			}
			return fmt.Sprintf("%s, rule %d of %d %q%s", head, n, total, e.Rules[n-1].Rule, verdict)
		}
		return head + verdict
	case ReasonNoRule:
		var why []string
		for _, r := range e.Rules {
			why = append(why, fmt.Sprintf("rule %d of %d %q: %s", r.Index+1, total, r.Rule, r.Why))
		}
		if e.Decision.OnlyDenies {
			verdict = "; it has only deny rules, so it denies everything" + verdict
		}
		return head + ", " + strings.Join(why, "; ") + verdict
	case ReasonPort:
		return fmt.Sprintf("%s covers only port %s%s", head, strings.Join(e.Intention.Ports, ", "), verdict)
	case ReasonNoToken, ReasonBadToken, ReasonClaims:
		return fmt.Sprintf("%s (%s): %s%s", head, e.Intention.Summary(), e.Decision.Token, verdict)
	case ReasonObserved:
		return "no intention matches this source and destination, and the namespace is in observe mode" + verdict
	case ReasonNotHTTP:
		if total == 0 {
			return head + " requires a JWT, but the traffic is not HTTP" + verdict
		}
		return head + " has HTTP rules, but the traffic is not HTTP" + verdict
	case ReasonExpired:
		return head + " has expired, and no other intention matches" + verdict
	case ReasonNoIntention:
		return "no intention matches this source and destination" + verdict
	case ReasonNoPolicy, ReasonNone:
		return "no intentions are loaded for the destination" + verdict
	case ReasonSource:
		return "the source is not a service identity" + verdict
	case ReasonDestination:
		return "the loaded intentions are for a different destination" + verdict
	case ReasonPath:
		return "the path is not normalized" + verdict
	default:
		return string(e.Decision.Reason) + verdict
	}
}

// Explain is like Decide, but also explains the decision. It allocates, so don't use it on the data path.
func (p *Policy) Explain(r Request) Explanation {
	decided := Decision{}
	if r.HTTP != nil && r.HTTP.Readings != nil {
		r, decided = p.decideReadings(r)
	}
	e, d := p.decideOne(&r)
	d.Read, d.Slashes, d.ByToken = decided.Read, decided.Slashes, d.ByToken || decided.ByToken
	x := Explanation{Decision: d}
	if e == nil {
		return x
	}
	x.Intention = e.spec
	if d.Reason != ReasonRule && d.Reason != ReasonNoRule {
		return x
	}
	var loose loosePath
	for i := range e.rules {
		spec := e.spec.Rules[i]
		failed := e.rules[i].mismatch(r.HTTP, &loose)
		result := RuleResult{Index: i, Rule: spec, Matched: i == d.Rule, Why: why(spec, failed, r.HTTP)}
		if failed == condNone && !result.Matched {
			result.Why = "the token does not match"
		}
		if result.Matched {
			result.Note = lenientMatchNote(spec, r.HTTP)
		}
		if x.Rules = append(x.Rules, result); result.Matched {
			break
		}
	}
	return x
}

// why describes the rule condition that the request failed.
func why(spec Rule, failed condition, h *HTTPRequest) string {
	switch failed {
	case condNone:
		return ""
	case condMethod:
		return h.Method + " is not a listed method"
	case condPath:
		return fmt.Sprintf("path %q does not match", h.Path)
	case condUpgrade:
		if spec.Action == Deny {
			return "the request is not an upgrade to " + strings.Join(spec.Upgrades, ", ")
		}
		v, _ := h.Headers.HeaderValue(fieldUpgrade, 0)
		return fmt.Sprintf("the request is an upgrade to %q, which is not listed in upgrades", v)
	default:
		return "header condition " + spec.Headers[failed].String() + " does not match"
	}
}

// Detail returns the reason, with any details that the sender of a denied request needs. It reveals neither the
// intention's name, which may be a label's, nor the reason that its author gave.
func (d Decision) Detail() string {
	text := string(d.Reason)
	if d.Token != jwt.None {
		text += ": " + d.Token.String()
	}
	if d.OnlyDenies {
		text += ": the intention has only deny rules, so it denies everything"
	}
	if !d.Allowed && (d.Reason == ReasonAction || d.Reason == ReasonRule) {
		text += ": an intention explicitly denies it"
	}
	if d.Read != "" {
		const shown = 256
		text += ": an application might interpret the path as " + abbrev.Text(d.Read, shown)
	}
	return text
}

// String returns a one-line summary, such as "denied: intention web → api, no-rule-matched". Explanation.String has more detail.
func (d Decision) String() string {
	verdict := "denied"
	if d.Allowed {
		verdict = "allowed"
	}
	reason := string(d.Reason)
	switch d.Reason {
	case ReasonNone:
		reason = "no decision"
	case ReasonRule:
		reason = fmt.Sprintf("rule %d", d.Rule+1)
	default:
	}
	if d.Key.IsZero() {
		return verdict + ": " + reason
	}
	return verdict + ": intention " + d.Key.String() + ", " + reason
}
