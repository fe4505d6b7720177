package flowhistory

import (
	"encoding/binary"
	"maps"
	"regexp"
	"regexp/syntax"
	"slices"
	"strings"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/regex"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// extent is how many of the requests behind a recorded call satisfy a condition.
type extent uint8

const (
	none extent = iota
	// some also means unknown.
	some
	all
)

func extentOf(holds bool) extent {
	if holds {
		return all
	}
	return none
}

// or returns the extent over two groups of requests together.
func (e extent) or(o extent) extent {
	if e == o {
		return e
	}
	return some
}

// ruleFor returns the narrowest condition that all paths of a template meet.
func ruleFor(template string) intentions.Rule {
	fixed, _, open := strings.Cut(template, "{")
	switch {
	case !open:
		return intentions.Rule{Path: template}
	case !strings.HasSuffix(template, tally.Rest):
		expr := regexp.QuoteMeta(template)
		for placeholder, class := range map[string]string{tally.Number: "[0-9]+", tally.UUID: "[0-9a-fA-F-]{36}", tally.Segment: "[^/]+"} {
			expr = strings.ReplaceAll(expr, regexp.QuoteMeta(placeholder), class)
		}
		return intentions.Rule{PathRegex: expr}
	default: // only a prefix allows encoded slashes
		return intentions.Rule{PathPrefix: fixed}
	}
}

// paths matches rules against templates, and caches the results. The zero value is ready to use.
type paths struct{ known map[comparison]extent }

// A comparison is a regular expression and the template that it is matched against.
type comparison struct {
	expr, template string
	lenient        bool // letter case and a trailing slash are ignored, as in a deny rule
}

// match returns how many of a template's paths satisfy a rule's path condition.
func (p *paths) match(r *intentions.Rule, template string) extent {
	if r.Action == intentions.Deny {
		return p.matchDeny(r, template)
	}
	fixed, _, open := strings.Cut(template, "{")
	expr := r.PathRegex
	if expr == "" {
		text := r.Path + r.PathPrefix
		switch {
		case r.Path == "" && strings.HasPrefix(fixed, text):
			return all
		case !open:
			return extentOf(template == text)
		case !strings.HasPrefix(text, fixed):
			return none
		}
		if expr = regexp.QuoteMeta(text); r.Path == "" {
			expr += ".*"
		}
	}
	result := p.compare(comparison{expr: expr, template: template})
	if r.PathPrefix == "" && strings.HasSuffix(template, tally.Rest) {
		return min(result, some) // the rest may have encoded slashes
	}
	return result
}

// matchDeny is match for a deny rule, which ignores letter case and a trailing slash.
func (p *paths) matchDeny(r *intentions.Rule, template string) extent {
	if r.PathRegex != "" {
		return p.compare(comparison{expr: r.PathRegex, template: template, lenient: true})
	}

	text := strings.ToLower(r.Path + r.PathPrefix)
	if before, _, encoded := strings.Cut(text, "%"); encoded { // it also covers its decoded form
		return min(some, p.matchDeny(&intentions.Rule{PathPrefix: before}, template))
	}

	stem, hasSlash := strings.CutSuffix(text, "/")
	fixed, _, open := strings.Cut(strings.ToLower(template), "{")

	switch {
	case r.Path == "" && strings.HasPrefix(fixed, text):
		return all
	case !open:
		return extentOf(strings.TrimSuffix(fixed, "/") == stem)
	case !strings.HasPrefix(stem+"/", fixed):
		return none
	}

	expr := regexp.QuoteMeta(stem)
	if r.Path == "" && hasSlash {
		expr += "(/.*)?"
	} else if r.Path == "" {
		expr += ".*"
	}

	return p.compare(comparison{expr: expr, template: template, lenient: true})
}

// compare is matchTemplate with a cache.
func (p *paths) compare(c comparison) extent {
	result, ok := p.known[c]
	if !ok {
		const most = 10_000
		if p.known == nil || len(p.known) >= most {
			p.known = map[comparison]extent{}
		}
		result = matchTemplate(c)
		p.known[c] = result
	}
	return result
}

// maxWork limits the instructions that one comparison visits. Beyond it, the result is unknown.
const maxWork = 200_000

// automaton runs a regular expression on all paths of a template at once, using the subset construction: each state is the set of
// instructions that some path prefix leads to.
type automaton struct {
	prog   *syntax.Prog
	states map[string][]uint32
	at     syntax.EmptyOp
	work   int
}

func matchTemplate(c comparison) extent {
	parsed, err := regex.ParseTransient(c.expr) // it may be a quoted path, which can be longer than an expression
	if err == nil && c.lenient {
		parsed, err = parsed.IgnoreCase()
	}
	if err == nil && c.lenient {
		parsed, err = parsed.IgnoreTrailingSlash()
	}
	if err != nil {
		return some
	}
	prog := parsed.Program()
	a := automaton{prog: prog, at: syntax.EmptyBeginText | syntax.EmptyBeginLine}
	a.states = map[string][]uint32{"": {uint32(prog.Start)}} //nolint:gosec // an index
	for _, segment := range strings.Split(c.template, "/")[1:] {
		a.read("/")
		a.segment(segment)
		if _, dead := a.states[""]; dead && len(a.states) == 1 {
			break
		}
	}
	matched := 0
	for _, state := range a.states {
		if slices.ContainsFunc(a.closure(state, syntax.EmptyEndText|syntax.EmptyEndLine), func(i *syntax.Inst) bool { return i.Op == syntax.InstMatch }) {
			matched++
		}
	}
	if a.work >= maxWork || matched > 0 && matched < len(a.states) {
		return some
	}
	return extentOf(matched > 0)
}

func (a *automaton) segment(text string) {
	const (
		digits = "0123456789"
		hex    = digits + "abcdefABCDEF"
		// A deny rule also sees the decoded path, in which "é" represents all non-ASCII characters.
		inner = hex + "ghijklmnopqrstuvwxyzGHIJKLMNOPQRSTUVWXYZ !\"#$%&'()*+,-.:;<=>?@[]^_`{|}~é"
	)
	switch text {
	case tally.Number:
		a.read(digits)
		a.repeat(digits)
	case tally.Segment:
		a.read(inner)
		a.repeat(inner)
	case tally.Rest:
		a.repeat(inner + "/")
	case tally.UUID:
		for _, c := range "xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx" {
			a.read(strings.Replace(string(c), "x", hex, 1))
		}
	default:
		for _, c := range text {
			a.read(string(c))
		}
	}
}

// read advances by any one of the characters in choice.
func (a *automaton) read(choice string) {
	next := map[string][]uint32{}
	var to []uint32
	var name []byte
	for _, state := range a.states {
		if a.work >= maxWork {
			break
		}
		waiting := a.closure(state, a.at)
		for _, c := range choice {
			to, name = to[:0], name[:0]
			for _, i := range waiting {
				if a.work++; i.Op != syntax.InstMatch && i.MatchRune(c) {
					to = append(to, i.Out)
				}
			}
			slices.Sort(to)
			to = slices.Compact(to)
			for _, pc := range to {
				name = binary.BigEndian.AppendUint32(name, pc)
			}
			if _, known := next[string(name)]; !known {
				next[string(name)] = slices.Clone(to)
			}
		}
	}
	a.states, a.at = next, 0
}

// repeat advances by any number of the characters in choice.
func (a *automaton) repeat(choice string) {
	reached := map[string][]uint32{}
	for len(a.states) > 0 {
		maps.Copy(reached, a.states)
		a.read(choice)
		maps.DeleteFunc(a.states, func(name string, _ []uint32) bool { _, old := reached[name]; return old })
	}
	a.states = reached
}

// closure returns the character and match instructions that a state reaches without consuming input.
func (a *automaton) closure(state []uint32, at syntax.EmptyOp) (waiting []*syntax.Inst) {
	seen := make([]bool, len(a.prog.Inst))
	for todo := slices.Clone(state); len(todo) > 0; todo = todo[1:] {
		if a.work++; seen[todo[0]] {
			continue
		}
		seen[todo[0]] = true
		switch i := &a.prog.Inst[todo[0]]; i.Op {
		case syntax.InstFail:
		case syntax.InstAlt, syntax.InstAltMatch:
			todo = append(todo, i.Out, i.Arg)
		case syntax.InstCapture, syntax.InstNop:
			todo = append(todo, i.Out)
		case syntax.InstEmptyWidth:
			if i.Arg&uint32(syntax.EmptyWordBoundary|syntax.EmptyNoWordBoundary) != 0 {
				a.work = maxWork // a state doesn't track the previous character
			} else if i.Arg&^uint32(at) == 0 {
				todo = append(todo, i.Out)
			}
		default:
			waiting = append(waiting, i)
		}
	}
	return waiting
}
