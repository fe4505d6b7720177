package traffic

import (
	"cmp"
	"slices"
	"strings"
	"unicode"

	"github.com/meshd/meshd/intentions"
)

// A lenientRule is a rule that is prepared for matching other spellings of its paths.
type lenientRule struct {
	*Action
	decoded matcher // its paths are in the form of intentions.LoosePath
	anyPath matcher // it has no path condition

	// foldedRegex is path_regex, ignoring case. upperRegex is set if the expression has uppercase letters.
	foldedRegex func(string) bool
	upperRegex  bool
}

// compileLenient returns the rules up to the last one that has a rate limit, or nil if no limit depends on the path.
func compileLenient(actions []*Action) (rules []lenientRule) {
	for len(actions) > 0 && actions[len(actions)-1].RateLimit == nil {
		actions = actions[:len(actions)-1]
	}
	if !(&Router{Actions: actions}).ReadsPaths() {
		return nil
	}
	for _, a := range actions {
		l := lenientRule{Action: a, decoded: a.match, anyPath: a.match}
		l.decoded.Match, l.anyPath.Match = new(a.Match), new(a.Match)
		l.anyPath.Path, l.anyPath.PathPrefix, l.anyPath.pathRegex = "", "", nil
		// A rule for /a;b is not a rule for /a.
		if path := a.Match.Path + a.Match.PathPrefix; !strings.Contains(path, ";") && !strings.Contains(path, "%3B") {
			l.decoded.Path, l.decoded.PathPrefix = intentions.LoosePath(a.Match.Path), intentions.LoosePath(a.Match.PathPrefix)
		}
		if expression := a.Match.PathRegex; expression != "" && a.RateLimit != nil {
			l.foldedRegex, l.upperRegex = a.match.pathRegex, hasUpper(expression)
			if folded, err := intentions.CompileRegex("(?i)" + expression); err == nil { // the flag can push it over the size limit
				l.foldedRegex = folded
			}
		}
		rules = append(rules, l)
	}
	return rules
}

// LimitsPaths reports whether the rate limit that applies to a request can depend on its path. If not, OtherLimits returns nothing.
func (r *Router) LimitsPaths() bool { return r.lenient != nil }

// OtherLimits returns the rules, other than the one that a request matched, whose rate limits it counts against because an application
// could resolve its path to one of theirs. readings may be nil. It allocates only for a result, or if the path contains "%" or ";".
func (r *Router) OtherLimits(req *Request, readings *intentions.Readings, matched *Action) []*Action {
	return otherLimits(r.lenient, req, readings, matched, func(*Rule) bool { return true })
}

// otherLimits implements OtherLimits for the rules that apply to the caller.
func otherLimits(rules []lenientRule, req *Request, readings *intentions.Readings, matched *Action, applies func(*Rule) bool) (others []*Action) {
	count := func(l *lenientRule) {
		if l.RateLimit != nil && l.ID != matched.ID && !slices.Contains(others, l.Action) {
			others = append(others, l.Action)
		}
	}
	// scan stops at the first exact match, so an earlier rule still exempts its paths from a later rule's limit.
	scan := func(path string, decoded bool) {
		routed := !decoded && path == req.Path // Decide has already found its exact match
		for i := range rules {
			l := &rules[i]
			if routed && l.ID == matched.ID {
				return
			}
			m := &l.match
			if decoded {
				m = &l.decoded
			}
			exact := !routed && m.hasPath(path)
			if (exact || l.RateLimit != nil && l.resembles(path)) && applies(l.Rule) && l.anyPath.mismatch(req) == "" {
				if count(l); exact {
					return
				}
			}
		}
	}
	visit := func(path string) (stop bool) {
		scan(path, false)
		if loose := intentions.LoosePath(path); loose != path {
			scan(loose, true)
		}
		return false
	}
	visit(req.Path)
	readings.Any(visit)
	return others
}

// resembles reports whether a path that doesn't match the rule exactly would match if case and a trailing slash were ignored, as they
// are by Express and ASP.NET.
func (l *lenientRule) resembles(path string) bool {
	if l.foldedRegex != nil {
		trimmed, slash := strings.CutSuffix(path, "/")
		return slash && l.foldedRegex(trimmed) || (l.upperRegex || hasUpper(path)) && l.foldedRegex(path)
	}
	return intentions.ResemblesPath(path, cmp.Or(l.decoded.Path, l.decoded.PathPrefix), l.decoded.Path == "")
}

// hasUpper uppercases first, because some applications fold "ſ" and "ı" that way.
func hasUpper(s string) bool {
	return strings.ContainsFunc(s, func(r rune) bool { return unicode.ToLower(unicode.ToUpper(r)) != r })
}
