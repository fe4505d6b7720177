package cli

import (
	"regexp"
	"strings"

	"github.com/meshd/meshd/catalog"
)

var pairCommand = regexp.MustCompile(`(meshctl (?:explain|intention (?:allow|enforce|get))) ([a-z0-9"][^\s)]*) ([a-z0-9"][^\s)]*)`)

// Suggestion adapts the commands about a source and a destination in a server's text to the current namespace. Servers omit the default
// namespace, so the commands would otherwise refer to different services.
func (a *App) Suggestion(text string) string {
	if ns := a.CurrentNamespace(); ns == "" || ns == catalog.DefaultNamespace {
		return text
	}
	return pairCommand.ReplaceAllStringFunc(text, func(command string) string {
		words := pairCommand.FindStringSubmatch(command)[1:]
		for i, name := range words[1:] {
			if catalog.CheckLabel(name) == nil {
				words[i+1] = catalog.DefaultNamespace + "/" + name
			}
		}
		return strings.Join(words, " ")
	})
}
