package docs

import (
	"regexp"
	"strings"
)

// readers matches the commands that change nothing. It admits curl only with flags that keep its request a GET.
var readers = regexp.MustCompile(`^(` + strings.Join([]string{
	`meshctl (check|denials|dependencies|events|explain|flows|get|instances|members|top)( .*)?`,
	`meshctl (alerts|nodes|peers|services)( -.*)?`, // these have subcommands that write
	`meshctl (alerts history|audit list|ca status|drill report|proxy status|rollout status)( .*)?`,
	`meshctl intention (check|observed|plan)( .*)?`,
	`curl( -[sSiowH]+| [^- ]\S*)+`,
	`(grep|sort|uniq)( .*)?`,
}, "|") + `)$`)

// ReadOnly reports whether every command in a script is known to change nothing, so that it is safe to repeat.
func ReadOnly(script string) bool {
	commands, err := Commands(script)
	if err != nil {
		return false
	}

	for _, command := range commands {
		if !readers.MatchString(strings.Join(command, " ")) {
			return false
		}
	}

	return true
}
