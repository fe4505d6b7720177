package regex

import (
	"regexp/syntax"
	"strconv"
	"strings"
	"unicode/utf8"
)

// The cost model, in bytes. TestCostCoversMemory compares it with the heap.
const (
	baseBytes = 1 << 10
	// stepBytes covers an instruction and its copy in a caller's fast path.
	stepBytes = 96
	// textBytes covers the syntax nodes that instructions keep alive, for each byte of the expression.
	textBytes = 32
	// classBytes covers the largest Unicode class, such as \pL.
	classBytes = 8 << 10
	// The parser folds the case of a range one code point at a time, up to lastFolded. That takes
	// milliseconds and no memory, and is charged as foldBytes per code point.
	foldBytes  = 3
	lastFolded = 0x1e943

	// Package regexp builds a one-pass matcher for an anchored program of fewer than onePassSteps
	// instructions. It gives each instruction its own table of the characters that may come next, so
	// \pL{900} takes 13 MB. maxOnePass is the most that such a matcher may take here.
	onePassSteps     = 1000
	onePassStepBytes = 80
	onePassRuneBytes = 8
	maxOnePass       = 96 << 10
	// A table of more than largeTable runes, such as the one for \pL, grows in steps that leave spare capacity.
	largeTable           = 1024
	largeTableSpareBytes = 2
)

// Cost estimates how many bytes an expression takes once Whole or Anywhere has compiled it. Its own
// work is bounded: above MaxResource the result is only a lower bound.
func Cost(text string) int {
	cost, program := measure(text)
	if n := onePassBytes(program); n <= maxOnePass {
		cost += n
	}
	return cost
}

// LibraryCost is Cost for an expression that a library passes to regexp.Compile unchanged.
func LibraryCost(text string) int {
	cost, program := measure(text)
	if program != nil && program.StartCond()&syntax.EmptyBeginText != 0 {
		cost += onePassBytes(program)
	}
	return cost
}

// measure returns the cost without a one-pass matcher, and the program if it may get one.
func measure(text string) (int, *syntax.Prog) {
	cost := baseBytes + textBytes*len(text) + parseCost(text)
	if cost > MaxResource {
		return cost, nil
	}
	e, err := parse(text)
	if err != nil {
		return cost, nil
	}
	n := steps(e.Tree)
	if cost += n * stepBytes; n > 2*onePassSteps {
		return cost, nil
	}
	return cost, e.Program()
}

// parseCost bounds, from the text alone, the two things that make parsing expensive.
func parseCost(text string) int {
	cost := classBytes * (strings.Count(text, `\p`) + strings.Count(text, `\P`))
	if !mayFold(text) {
		return cost
	}
	for _, end := range strings.Split(text, "-")[1:] {
		last, _ := utf8.DecodeRuneInString(end)
		if hex, ok := strings.CutPrefix(end, `\x{`); ok {
			hex, _, _ = strings.Cut(hex, "}")
			n, _ := strconv.ParseInt(hex, 16, 32) // the parser rejects what this can't read
			last = rune(n)
		}
		if end != "" && last > 0 {
			cost += foldBytes * int(min(last, lastFolded))
		}
	}
	return cost
}

// mayFold reports whether a group of the expression mentions the flag i.
func mayFold(text string) bool {
	for _, group := range strings.Split(text, "(?")[1:] {
		if strings.HasPrefix(strings.TrimLeft(group, "msU"), "i") {
			return true
		}
	}
	return false
}

// steps returns an upper bound of the instructions of a program, without expanding repetitions.
func steps(tree *syntax.Regexp) int { return 2 + nodeSteps(tree) }

func nodeSteps(e *syntax.Regexp) int {
	n := 0
	for _, sub := range e.Sub {
		n += nodeSteps(sub)
	}
	switch e.Op {
	case syntax.OpLiteral:
		n = len(e.Rune)
	case syntax.OpCapture, syntax.OpStar:
		n += 2
	case syntax.OpPlus, syntax.OpQuest:
		n++
	case syntax.OpAlternate:
		n += len(e.Sub) - 1
	case syntax.OpRepeat:
		if e.Max < 0 {
			n = max(1, e.Min)*n + 2
		} else {
			n = e.Max*n + e.Max - e.Min
		}
	default:
	}
	return max(1, n)
}

// onePassBytes returns an upper bound of the size of a program's one-pass matcher.
func onePassBytes(program *syntax.Prog) int {
	if program == nil || len(program.Inst) >= onePassSteps {
		return 0
	}
	total := 0
	visited := make([]int, len(program.Inst))
	for start := range program.Inst {
		runes := nextRunes(program, start, visited, start+1)

		total += onePassStepBytes + onePassRuneBytes*runes
		if runes > largeTable {
			total += largeTableSpareBytes * runes
		}
	}
	return total
}

// nextRunes adds up the character tables of the instructions that pc reaches without reading input.
// visited[pc] == walk marks those that this walk has counted.
func nextRunes(program *syntax.Prog, pc int, visited []int, walk int) int {
	if visited[pc] == walk {
		return 0
	}
	visited[pc] = walk
	switch inst := &program.Inst[pc]; inst.Op {
	case syntax.InstAlt, syntax.InstAltMatch:
		return nextRunes(program, int(inst.Out), visited, walk) + nextRunes(program, int(inst.Arg), visited, walk)
	case syntax.InstCapture, syntax.InstNop, syntax.InstEmptyWidth:
		return nextRunes(program, int(inst.Out), visited, walk)
	case syntax.InstMatch, syntax.InstFail:
		return 0
	default:
		if inst.Arg&uint32(syntax.FoldCase) != 0 {
			return len(inst.Rune) + 5 // a range for each case of a letter
		}
		return max(2, len(inst.Rune))
	}
}
