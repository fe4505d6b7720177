package intentions

import (
	"regexp"
	"regexp/syntax"
	"runtime"
	"sync"
	"unicode"
	"weak"

	"github.com/meshd/meshd/internal/regex"
)

// A pattern is a regular expression that must match an entire string.
//
// Most path expressions, such as "/v1/[a-z]+/[0-9]+", are sequences of literals and character classes with unambiguous
// boundaries. These are matched without package regexp, at a sixth of the cost. Other expressions and non-ASCII input fall back
// to regexp.
type pattern struct {
	re     *regexp.Regexp
	groups int // capture groups in the expression; re may have another before them
	row    []run
	runs   bool // row is equivalent to re for ASCII input
}

// A run matches consecutive bytes from one set.
type run struct {
	set      [2]uint64 // bitmap of ASCII characters
	optional bool      // may be empty
	many     bool      // may be longer than one byte
}

func (r *run) has(c byte) bool { return c < 0x80 && r.set[c>>6]>>(c&63)&1 == 1 }

func (r *run) add(lo, hi rune) {
	for c := lo; c <= min(hi, 0x7f); c++ {
		r.set[c>>6] |= 1 << (c & 63)
	}
}

// newPattern returns the pattern for a parsed expression. re is the same expression, compiled to match entire strings.
func newPattern(parsed *syntax.Regexp, re *regexp.Regexp) *pattern {
	p := &pattern{re: re}
	if row, ok := appendRuns(nil, parsed); ok && deterministic(row) {
		p.row, p.runs = row, true
	}
	return p
}

// patterns maps the patternKey of each pattern in use to a weak pointer to it. An intention for a whole
// namespace is part of many policies, and a route of many callers' plans; private copies would multiply
// its memory and compete for the CPU cache.
var patterns sync.Map

type patternKey struct {
	text       string
	ignoreCase bool // see regex.Expr.IgnoreCase
}

// compileRegex compiles an RE2 expression that must match an entire string.
func compileRegex(text string) (*pattern, error) { return compilePattern(patternKey{text: text}) }

func compilePattern(key patternKey) (*pattern, error) {
	entry, _ := patterns.Load(key)
	known, _ := entry.(weak.Pointer[pattern])
	if p := known.Value(); p != nil {
		return p, nil
	}
	parsed, err := regex.Parse(key.text)
	if err == nil && key.ignoreCase {
		parsed, err = parsed.IgnoreCase()
	}
	if err != nil {
		return nil, err
	}
	re, err := parsed.Whole()
	if err != nil {
		return nil, err
	}
	p := newPattern(parsed.Tree.Simplify(), re)
	p.groups = parsed.Tree.MaxCap()
	known = weak.Make(p)
	patterns.Store(key, known)
	runtime.AddCleanup(p, func(key patternKey) { patterns.CompareAndDelete(key, known) }, key)
	return p, nil
}

// CompileRegex returns a function that reports whether an entire string matches an RE2 expression. The limits of Rule.PathRegex
// apply. The function doesn't retain its argument.
func CompileRegex(expression string) (func(string) bool, error) {
	p, err := compileRegex(expression)
	if err != nil {
		return nil, err
	}
	return p.match, nil
}

// CompileRegexGroups is like CompileRegex, but its function returns the start and end offset of each capture group, or nil if
// the string doesn't match. Both offsets are -1 for a group that isn't part of the match.
func CompileRegexGroups(expression string) (func(string) []int, error) {
	p, err := compileRegex(expression)
	if err != nil {
		return nil, err
	}
	return func(text string) []int {
		offsets := p.re.FindStringSubmatchIndex(text)
		return offsets[max(0, len(offsets)-2*p.groups):]
	}, nil
}

// match reports whether text matches as a whole.
func (p *pattern) match(text string) bool {
	if !p.runs {
		return p.re.MatchString(text)
	}
	i := 0
	for k := range p.row {
		r, from := &p.row[k], i
		for i < len(text) && r.has(text[i]) && (r.many || i == from) {
			i++
		}
		if i == from && !r.optional {
			return i < len(text) && text[i] >= 0x80 && p.re.MatchString(text)
		}
	}
	return i == len(text) || text[i] >= 0x80 && p.re.MatchString(text)
}

// appendRuns appends the runs of an expression to row. It returns false if the expression isn't a sequence of runs.
func appendRuns(row []run, e *syntax.Regexp) ([]run, bool) {
	switch e.Op {
	case syntax.OpEmptyMatch:
		return row, true
	case syntax.OpCapture:
		return appendRuns(row, e.Sub[0])
	case syntax.OpConcat:
		ok := true
		for i := 0; ok && i < len(e.Sub); i++ {
			row, ok = appendRuns(row, e.Sub[i])
		}
		return row, ok
	case syntax.OpLiteral:
		return appendLiteral(row, e)
	case syntax.OpCharClass, syntax.OpAnyChar, syntax.OpAnyCharNotNL:
		return append(row, classOf(e)), true
	case syntax.OpStar, syntax.OpPlus, syntax.OpQuest:
		sub, ok := appendRuns(nil, e.Sub[0])
		if !ok || len(sub) != 1 || sub[0].optional || sub[0].many {
			return nil, false
		}
		r := sub[0]
		r.optional, r.many = e.Op != syntax.OpPlus, e.Op != syntax.OpQuest
		return append(row, r), true
	default: // alternations, and assertions, which are rare because the pattern is already anchored
		return nil, false
	}
}

func appendLiteral(row []run, e *syntax.Regexp) ([]run, bool) {
	for _, c := range e.Rune {
		if c >= 0x80 {
			return nil, false
		}
		var r run
		r.add(c, c)
		if e.Flags&syntax.FoldCase != 0 && unicode.IsLetter(c) {
			const caseBit = 'a' - 'A'
			r.add(c^caseBit, c^caseBit)
		}
		row = append(row, r)
	}
	return row, true
}

func classOf(e *syntax.Regexp) run {
	var r run
	switch e.Op {
	case syntax.OpCharClass:
		for i := 0; i+1 < len(e.Rune); i += 2 {
			r.add(e.Rune[i], e.Rune[i+1])
		}
	case syntax.OpAnyCharNotNL:
		r.add(0, '\n'-1)
		r.add('\n'+1, 0x7f)
	default:
		r.add(0, 0x7f)
	}
	return r
}

// deterministic reports whether every run has an unambiguous end, meaning that no byte that can follow it is in its own set.
func deterministic(row []run) bool {
	for i, r := range row {
		if !r.optional && !r.many {
			continue
		}
		for _, next := range row[i+1:] {
			if r.set[0]&next.set[0] != 0 || r.set[1]&next.set[1] != 0 {
				return false
			}
			if !next.optional {
				break
			}
		}
	}
	return true
}
