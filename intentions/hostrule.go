package intentions

import (
	"regexp/syntax"
	"slices"
	"strings"
	"unicode"
)

// missesHosts reports an expression for the host that asks for what NormalizeHost removes.
func missesHosts(h HeaderMatch) bool {
	if !strings.EqualFold(h.Name, "host") {
		return false
	}
	parsed, err := syntax.Parse(h.Regex, syntax.Perl)
	text := strings.TrimSuffix(h.Regex, "$")
	return err == nil && (hasCapital(parsed) || strings.HasSuffix(text, `\.`) || strings.HasSuffix(text, "[.]"))
}

func hasCapital(e *syntax.Regexp) bool {
	if e.Op == syntax.OpLiteral {
		return e.Flags&syntax.FoldCase == 0 && slices.ContainsFunc(e.Rune, unicode.IsUpper)
	}
	return slices.ContainsFunc(e.Sub, hasCapital)
}
