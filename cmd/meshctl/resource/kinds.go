// Package resource implements the meshctl commands that list, apply, change and delete the
// resources stored on the servers, such as services, nodes, intentions and rollouts. Its
// tables define how each kind is named and displayed.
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

// Kinds returns the kinds that a manifest can contain.
func Kinds() []manifest.Kind { return export.Kinds() }

// Collections returns the plural names of the kinds that get can list.
func Collections() []string {
	var names []string
	for _, k := range client.Kinds() {
		names = append(names, k.Collection())
	}
	return append(names, "members")
}

// ParseKind parses a kind in singular or plural form.
func ParseKind(s string) (client.Kind, error) {
	near := Collections()
	for _, k := range client.Kinds() {
		if strings.EqualFold(s, string(k)) || strings.EqualFold(s, k.Collection()) {
			return k, nil
		}
		near = append(near, string(k))
	}
	if s == "token" || s == "tokens" {
		return "", cli.Usage("tokens are not a resource kind; see meshctl token --help")
	}
	hint := "."
	if one := catalog.Closest(s, near); one != "" {
		hint = "; did you mean " + one + "?"
	}
	return "", cli.Usage("unknown kind %q%s Valid kinds are %s", s, hint, strings.Join(Collections(), ", "))
}

// parseRef parses a resource name as users write it. If prefix is true, ref selects all resources whose parts start with its
// own, such as the instances of a service.
func parseRef(a *cli.App, kind client.Kind, names []string) (ref client.Ref, prefix bool, err error) {
	if kind == client.KindIntention {
		if len(names) != 2 {
			return ref, false, cli.Usage("specify an intention by its source and destination, for example: intention web api")
		}
		key, err := intentionKey(a, names[0], names[1])
		return client.IntentionRef(key), false, err
	}
	if len(names) != 1 {
		return ref, false, cli.Usage("expected one name, got %q", strings.Join(names, " "))
	}
	if len(kind.Parts()) == 1 {
		return client.Ref{Kind: kind, Parts: names}, false, nil
	}
	if kind == client.KindExport {
		ref, err = exportRef(a, names[0])
		return ref, false, err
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

// checkNamespaced rejects -n for a kind whose resources aren't in a namespace.
func checkNamespaced(a *cli.App, kind client.Kind) error {
	if len(kind.Parts()) > 1 {
		return nil
	}

	return a.RejectNamespace(kind.Collection() + " have no namespace")
}
