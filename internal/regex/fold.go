package regex

import (
	"regexp/syntax"
	"slices"
)

// IgnoreCase returns an expression whose literals match in any letter case, and whose classes also match the uppercase form of their
// ASCII letters. Unlike (?i), it never makes "[^a-z]" match less, or "[A-Z]" match lowercase text. e must not be used afterward.
func (e *Expr) IgnoreCase() (*Expr, error) {
	rewrite(e.Tree, func(node *syntax.Regexp) {
		switch node.Op {
		case syntax.OpLiteral:
			node.Flags |= syntax.FoldCase
		case syntax.OpCharClass:
			addUppercase(node)
		default:
		}
	})

	return parse(e.Tree.String())
}

// addUppercase replaces a class with an alternation, which the parser later merges into one sorted class.
func addUppercase(class *syntax.Regexp) {
	const shift = 'a' - 'A'

	var upper []rune
	for pair := range slices.Chunk(class.Rune, 2) {
		if first, last := max(pair[0], 'a'), min(pair[1], 'z'); first <= last {
			upper = append(upper, first-shift, last-shift)
		}
	}

	if upper != nil {
		original := slices.Clone(class.Rune) // it may point into the node
		*class = syntax.Regexp{
			Op:  syntax.OpAlternate,
			Sub: []*syntax.Regexp{{Op: syntax.OpCharClass, Rune: original}, {Op: syntax.OpCharClass, Rune: upper}},
		}
	}
}

// IgnoreTrailingSlash returns an expression that also matches each of e's texts followed by a slash. e must not be used afterward.
func (e *Expr) IgnoreTrailingSlash() (*Expr, error) {
	slash := &syntax.Regexp{Op: syntax.OpQuest, Sub: []*syntax.Regexp{{Op: syntax.OpLiteral, Rune: []rune{'/'}}}}

	rewrite(e.Tree, func(node *syntax.Regexp) {
		if node.Op == syntax.OpEndText || node.Op == syntax.OpEndLine {
			*node = syntax.Regexp{Op: syntax.OpConcat, Sub: []*syntax.Regexp{slash, new(*node)}}
		}
	})

	whole := syntax.Regexp{Op: syntax.OpConcat, Sub: []*syntax.Regexp{e.Tree, slash}}

	return parse(whole.String())
}

// rewrite calls change for every node, children first.
func rewrite(node *syntax.Regexp, change func(*syntax.Regexp)) {
	for _, child := range node.Sub {
		rewrite(child, change)
	}

	change(node)
}
