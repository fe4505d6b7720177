package intentions

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Warnings returns likely mistakes in a valid intention, such as denying everything or having a rule with no effect. Each
// warning suggests a fix.
func (i Intention) Warnings() []string {
	var out []string
	if i.onlyDenies() {
		out = append(out, "there are no allow rules, so everything is denied: add a final rule { action = \"allow\" } to allow all other requests, or use action = \"deny\"")
	}
	for _, m := range i.ruleMistakes() {
		out = append(out, m.text)
	}
	if i.Observe != nil {
		for _, text := range i.with(*i.Observe).Warnings() {
			out = append(out, "observe: "+text)
		}
	}
	return out
}

// Bypass returns a rule of the intention that allows, without a token, all the requests for which one of the given allow rules
// requires a token.
func (i Intention) Bypass(guarded []Rule) (Rule, bool) {
	for _, guard := range guarded {
		if guard.Action != Allow || guard.JWT == nil {
			continue
		}
		first := slices.IndexFunc(i.Rules, func(r Rule) bool { return r.covers(guard) })
		if first >= 0 && i.Rules[first].Action == Allow {
			return i.Rules[first], true
		}
	}
	return Rule{}, false
}

// Loopholes returns the Warnings about rules that let through requests that they are meant to stop.
func (i Intention) Loopholes() []string {
	var out []string

	for _, m := range i.ruleMistakes() {
		if m.allowsMore {
			out = append(out, m.text)
		}
	}

	if i.Observe != nil { // enforcing it would open the loophole
		for _, text := range i.with(*i.Observe).Loopholes() {
			out = append(out, "observe: "+text)
		}
	}

	return out
}

// WithoutBypassed removes the deny and JWT rules whose requests an earlier rule allows, which changes no decision.
func WithoutBypassed(rules []Rule) []Rule {
	var kept []Rule

	for _, r := range rules {
		first := slices.IndexFunc(kept, func(earlier Rule) bool { return earlier.covers(r) })
		if bypassed := first >= 0 && kept[first].Action == Allow && (r.Action == Deny || r.JWT != nil); !bypassed {
			kept = append(kept, r)
		}
	}

	return kept
}

// A ruleMistake describes a rule that doesn't do what it appears to.
type ruleMistake struct {
	text       string
	allowsMore bool
}

func (i Intention) ruleMistakes() (found []ruleMistake) {
	add := func(allowsMore bool, format string, args ...any) {
		found = append(found, ruleMistake{fmt.Sprintf(format, args...), allowsMore})
	}

	for n, r := range i.Rules {
		at := fmt.Sprintf("rule %d %q", n+1, r)

		// A request that a deny rule misses is still denied, unless a later rule allows it.
		missOpens := r.Action == Deny && slices.ContainsFunc(i.Rules[n:], func(later Rule) bool { return later.Action == Allow })

		for _, v := range []string{r.Path, r.PathPrefix} {
			if strings.Contains(v, "*") {
				add(missOpens, "%s is unlikely to match: %s", at, wildcardHint(v, r.PathPrefix != ""))
			}
		}
		if below, ok := strings.CutSuffix(r.PathRegex, "/*"); ok {
			add(missOpens, "%s: in a regular expression, \"/*\" matches any number of slashes; to match subpaths, use path_regex = %q", at, below+"/.*")
		}
		if slices.ContainsFunc(r.Headers, missesHosts) {
			add(missOpens, "%s may not match the intended hosts: hosts are compared in lowercase and without a trailing dot, so write the expression that way", at)
		}
		for _, h := range r.Headers {
			if why := hostMistake(h, r.Action == Deny); why != "" {
				add(missOpens && !h.Invert || r.Action == Allow && h.Invert, "%s may not match the intended hosts: %s", at, why)
			}
		}

		earlier := slices.IndexFunc(i.Rules[:n], func(e Rule) bool { return e.covers(r) })
		if earlier >= 0 && (i.Rules[earlier].Action != r.Action || r.JWT != nil) {
			add(i.Rules[earlier].Action == Allow,
				"%s is never reached, because rule %d %q matches the same requests first: move it before that rule", at, earlier+1, i.Rules[earlier])
		}

		if r.JWT == nil || r.Action != Allow {
			continue
		}
		if later := n + slices.IndexFunc(i.Rules[n:], func(l Rule) bool { return l.covers(r) }); later > n && i.Rules[later].Action == Allow {
			add(true, "%s protects nothing, because rule %d %q allows the same requests without that token: add a deny rule between them", at, later+1, i.Rules[later])
		}
	}

	return found
}

// onlyDenies reports whether the intention has rules, but no allow rule.
func (i Intention) onlyDenies() bool {
	return len(i.Rules) > 0 && !slices.ContainsFunc(i.Rules, func(r Rule) bool { return r.Action == Allow })
}

// covers reports whether r is guaranteed to match every request that o matches.
func (r Rule) covers(o Rule) bool {
	if len(r.Headers) > 0 || r.JWT != nil {
		return false
	}
	if len(r.Methods) > 0 && (len(o.Methods) == 0 || slices.ContainsFunc(o.Methods, func(m string) bool { return !r.MatchesMethod(m) })) {
		return false
	}
	switch {
	case r.Action == Deny && o.Path != "":
		compiled, err := compileRule(r)
		return err == nil && compiled.path.resembles(o.Path, compiled.path.text)
	case r.Path != "":
		return r.Path == o.Path
	case r.PathRegex != "":
		return r.PathRegex == o.PathRegex
	default:
		return r.PathPrefix == "" || r.PathPrefix == "/" || strings.HasPrefix(o.Path+o.PathPrefix, r.PathPrefix)
	}
}

// wildcardHint suggests a replacement for a path or path prefix that contains "*".
func wildcardHint(v string, prefix bool) string {
	const letter = "\"*\" in a path is a literal character, not a wildcard: "
	head := strings.TrimRight(v, "*")
	if head == "" || head == "/" {
		return letter + "omit the path to match all paths"
	}
	if !strings.Contains(head, "*") {
		return letter + fmt.Sprintf("use path_prefix = %q to match by prefix, or path_regex = %q to match a literal \"*\"", head, regexp.QuoteMeta(v))
	}
	var expr strings.Builder
	for v != "" {
		text, rest, found := strings.Cut(v, "*")
		expr.WriteString(regexp.QuoteMeta(text))
		v = strings.TrimLeft(rest, "*")
		switch {
		case !found:
		case v == "" || len(v) < len(rest):
			expr.WriteString(".*")
		default:
			expr.WriteString("[^/]*")
		}
	}
	if prefix && !strings.HasSuffix(expr.String(), ".*") {
		expr.WriteString(".*")
	}
	return letter + fmt.Sprintf("use path_regex = %q", expr.String())
}
