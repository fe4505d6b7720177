// Package resource has the commands on what the servers hold: services, nodes,
// intentions, policies and the like are shown, applied from files, changed one by one,
// and deleted. Its tables say how each kind is written, named and shown.
package resource

import (
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
)

// Kinds returns the kinds that a manifest may hold.
func Kinds() []manifest.Kind { return export.Kinds() }

// Collections returns what get can show.
func Collections() []string {
	var names []string
	for _, k := range client.Kinds() {
		names = append(names, k.Collection())
	}
	return append(names, "members")
}

// ParseKind reads a kind in singular or plural.
func ParseKind(s string) (client.Kind, error) {
	near := Collections()
	for _, k := range client.Kinds() {
		if s == string(k) || s == k.Collection() {
			return k, nil
		}
		near = append(near, string(k))
	}
	if s == "token" || s == "tokens" {
		return "", cli.Usage("tokens are no resources; see meshctl token --help")
	}
	hint := "."
	if one := catalog.Closest(s, near); one != "" {
		hint = "; did you mean " + one + "?"
	}
	return "", cli.Usage("%q is no kind%s Kinds are %s", s, hint, strings.Join(Collections(), ", "))
}

// parseRef reads the name of a resource as people write it. With prefix it names
// all resources whose parts begin so: the instances of a service.
func parseRef(a *cli.App, kind client.Kind, names []string) (ref client.Ref, prefix bool, err error) {
	if kind == client.KindIntention {
		if len(names) != 2 {
			return ref, false, cli.Usage("an intention is named by its source and its destination, as in: intention web api")
		}
		key, err := intentionKey(a, names[0], names[1])
		return client.IntentionRef(key), false, err
	}
	if len(names) != 1 {
		return ref, false, cli.Usage("one name, please: got %q", strings.Join(names, " "))
	}
	if len(kind.Parts()) == 1 {
		return client.Ref{Kind: kind, Parts: names}, false, nil
	}
	n, err := a.Name(names[0])
	return client.Ref{Kind: kind, Parts: []string{n.Namespace, n.Name}}, len(kind.Parts()) > 2, err
}

func intentionKey(a *cli.App, source, destination string) (intentions.Key, error) {
	key, err := intentions.ParseKey(a.Qualify(source), a.Qualify(destination))
	if err != nil {
		return key, cli.Usage("%v", err)
	}
	return key, nil
}
