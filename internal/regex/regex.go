// Package regex parses and compiles all user-supplied regular expressions. A few bytes of RE2 can
// expand to megabytes, so it estimates the cost of an expression before compiling it.
//
// Limits on length and instruction count aren't enough: for an anchored expression, Go builds a one-pass matcher that copies the
// character class into every instruction, so `\pL{900}` would use 13 MB. The package uses that matcher only when it is small. Limits on
// estimated memory apply only to new writes, because an agent that rejected a stored resource would interrupt its traffic.
package regex

import (
	"fmt"
	"regexp"
	"regexp/syntax"
	"strings"
)

const (
	// MaxLength is the length limit of an expression in a resource, in bytes.
	MaxLength = 1024
	// maxSteps bounds the program of an expression in a resource. Matching takes up to its size times
	// the length of the text: a tenth of a second for the longest path. A literal of MaxLength bytes fits.
	maxSteps = 2000
)

// An Expr is a parsed expression.
type Expr struct {
	// Tree is the syntax tree. A caller that modifies it must not use the Expr afterward.
	Tree *syntax.Regexp
	text string
}

// Parse parses an expression of a resource. It accepts every expression that any release has
// stored; Check applies the stricter limits for new writes.
func Parse(text string) (*Expr, error) {
	if len(text) > MaxLength {
		return nil, fmt.Errorf("the expression is too long (%d bytes, limit %d)", len(text), MaxLength)
	}
	e, err := parse(text)
	if err != nil {
		return nil, err
	}
	if steps(e.Tree) > maxSteps { // an upper bound, so only the program can reject it
		if n := len(e.Program().Inst); n > maxSteps {
			return nil, fmt.Errorf("%q is too complex to match quickly (%d steps, limit %d): use smaller repetitions", text, n, maxSteps)
		}
	}
	return e, nil
}

// ParseTransient parses an expression that is never stored, such as a search or one from Consul's
// configuration. Only its cost is limited, to MaxResource.
func ParseTransient(text string) (*Expr, error) {
	if cost := Cost(text); cost > MaxResource {
		return nil, tooCostly(cost, MaxResource)
	}
	return parse(text)
}

func parse(text string) (*Expr, error) {
	tree, err := syntax.Parse(text, syntax.Perl)
	if err != nil {
		return nil, fmt.Errorf("%q is not a valid RE2 expression: %w", text, err)
	}
	return &Expr{Tree: tree, text: text}, nil
}

// Program compiles the expression to instructions, without anchors.
func (e *Expr) Program() *syntax.Prog {
	program, _ := syntax.Compile(e.Tree.Simplify()) // it has no error path
	return program
}

// Whole compiles the expression so that it matches only a whole text.
func (e *Expr) Whole() (*regexp.Regexp, error) { return e.compile(`\A(?:`, `)\z`) }

// Anywhere compiles the expression so that it matches any part of a text.
func (e *Expr) Anywhere() (*regexp.Regexp, error) { return e.compile(`(?:`, `)`) }

// compile wraps the expression. It was parsed alone, so "a)|(b" can't escape the wrapper.
func (e *Expr) compile(before, after string) (*regexp.Regexp, error) {
	if endsQuoted(e.text) {
		after = `\E` + after
	}
	if onePassBytes(e.Program()) > maxOnePass {
		// Package regexp builds its one-pass matcher only for a program that starts with an anchor.
		// After an empty group it uses its other matchers, which share character classes.
		before = "()" + before
	}
	re, err := regexp.Compile(before + e.text + after)
	if err != nil {
		return nil, fmt.Errorf("%q is not a valid RE2 expression: %w", e.text, err)
	}
	return re, nil
}

// endsQuoted reports whether a valid expression has a \Q without its \E.
func endsQuoted(text string) bool {
	for {
		_, rest, found := strings.Cut(text, `\`)
		if !found || rest == "" {
			return false
		}
		if text = rest[1:]; rest[0] == 'Q' {
			if _, text, found = strings.Cut(text, `\E`); !found {
				return true
			}
		}
	}
}
