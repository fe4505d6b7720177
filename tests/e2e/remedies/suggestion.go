package remedies

import (
	"regexp"
	"strings"
)

// Hole stands for a value that the program inserts into a message.
const Hole = "…"

// A Suggestion is a message that advises a command, a flag or a setting.
type Suggestion struct {
	File string // relative to the module root
	Text string
}

// String returns the suggestion on one line.
func (s Suggestion) String() string { return s.File + ": " + strings.Join(strings.Fields(s.Text), " ") }

const settingVerbs = "add|change|configure|decrease|disable|enable|increase|lower|omit|pass|raise|reduce|remove|repeat|rerun|retry|run|set|specify|unset|use"

var (
	commandStart = regexp.MustCompile(`(?:^|[\s"(…` + "`" + `])((?:meshctl|meshd|systemctl|journalctl) )`)
	shellWord    = regexp.MustCompile(`^(?:'[^'\n]*'|\\'|[^\s'"();` + "`" + `])+|^"[^"\s][^"\n]*"`)
	// prose matches the words that show that a sentence continues after a command, or is about the program itself.
	prose        = regexp.MustCompile(`^(#|→|·|&&|\||after|again|against|also|and|are|as|at|before|but|by|cannot|could|creates|did|does|doesn.*|first|for|from|has|if|in|instead|is|deletes|lists|must|needs|now|on|once|only|or|prints|requires|shows|supports|that|the|then|there|to|until|uses|was|when|which|will|with|without|would)$`)
	article      = regexp.MustCompile(`\b(a|any|another|current|the|Written by) $`)
	verb         = regexp.MustCompile(`(?i)\b(run:?|see|sudo|use) $`)
	meshdCommand = regexp.MustCompile(`^(agent|dev|init|join|pre-shutdown|server|service|sidecar)$`)
	// settingAdvice matches an imperative clause that names a flag, an environment variable or a configuration key.
	settingAdvice = regexp.MustCompile(`(?:^|[:;,.→(] ?|\b(?:or|and|then) )(?i:` + settingVerbs + `) ` +
		`[^:;\n]*?(--[a-z]|\b[a-z]+_[a-z]+|\b[A-Z]+_[A-Z]+|\w = |\b[a-z]{3,}\.[a-z]{4,}([^.\w]|$))`)
)

func (s Suggestion) advises() bool {
	return len(Commands(s.Text)) > 0 || hasSettingVerb(s.Text) && settingAdvice.MatchString(s.Text)
}

// hasSettingVerb is a fast filter for settingAdvice, which is too slow to run on every string in the module.
func hasSettingVerb(text string) bool {
	text = strings.ToLower(text)
	for word := range strings.SplitSeq(settingVerbs, "|") {
		if strings.Contains(text, word+" ") {
			return true
		}
	}

	return false
}

// Find returns the text that the suggestion produced in a program's output, or "".
func (s Suggestion) Find(output string) string {
	pattern := strings.Join(strings.Fields(regexp.QuoteMeta(strings.TrimLeft(s.Text, Hole+" "))), `\s+`)
	pattern = strings.NewReplacer(
		Hole, `.*?`,
		// Alerts print a message's summary, cause and remedy on separate, labeled lines.
		`:\s+`, `(?::|\n\s*\w+:)\s+`,
		`→`, `(?:→|\w+:)`,
	).Replace(pattern)
	return regexp.MustCompile(pattern + `.*`).FindString(output)
}

// Commands returns the command lines in a message, as a reader would copy them.
func Commands(message string) (commands []string) {
	for _, at := range commandStart.FindAllStringSubmatchIndex(message, -1) {
		var words []string
		for rest, more := message[at[2]:], true; more; {
			token := shellWord.FindString(rest)
			word := strings.TrimRight(token, ".,:")
			if word == "" || prose.MatchString(word) && words[len(words)-1]+" "+word != "capture on" {
				break
			}
			words = append(words, word)
			rest, more = strings.CutPrefix(rest[len(word):], " ")
		}
		if len(words) > 1 && !isNoun(message[:at[2]], words) {
			commands = append(commands, strings.Join(words, " "))
		}
	}
	return commands
}

// isNoun reports whether words name the product rather than a command, as in "a meshd agent" or "meshd snapshot 1".
func isNoun(before string, words []string) bool {
	return article.MatchString(before) || words[0] == "meshd" && !meshdCommand.MatchString(words[1]) && !verb.MatchString(before)
}
