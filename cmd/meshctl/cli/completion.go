package cli

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// completionWait is the timeout for fetching shell completions.
const completionWait = time.Second

// A Names function returns completion candidates. It may omit those that don't start with word, the text typed so far.
type Names func(ctx context.Context, word string) ([]string, error)

// Complete completes the first n arguments, or a flag if n is 0. If no server responds in time, it silently offers nothing,
// since an error would disrupt the shell.
func Complete(n int, names Names) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		if n > 0 && len(args) >= n {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		ctx, cancel := context.WithTimeout(c.Context(), completionWait)
		defer cancel()
		found, err := names(ctx, word)
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		if slices.ContainsFunc(found, func(name string) bool { return strings.HasSuffix(name, "/") }) {
			return found, cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveNoSpace
		}
		return found, cobra.ShellCompDirectiveNoFileComp
	}
}

// NamesOf returns a function that lists the names of the resources of a kind.
func (a *App) NamesOf(kind client.Kind) Names {
	return func(ctx context.Context, word string) ([]string, error) {
		if len(kind.Parts()) == 1 {
			return a.listNames(ctx, kind, client.Selection{Prefix: word}, func(i client.Item) string { return i.Name })
		}

		return a.namespacedNames(ctx, kind, word)
	}
}

// namespacedNames completes NAME in the current namespace, or NAMESPACE/NAME.
func (a *App) namespacedNames(ctx context.Context, kind client.Kind, word string) ([]string, error) {
	short := func(i client.Item) string { return i.Name }
	bare := func(i client.Item) string { return i.Ref.Parts[1] }

	if namespace, prefix, qualified := strings.Cut(word, "/"); qualified {
		return a.listNames(ctx, kind, client.Selection{Namespace: namespace, Prefix: prefix}, func(i client.Item) string {
			return namespace + "/" + bare(i)
		})
	}
	if namespace := a.CurrentNamespace(); namespace != "" {
		return a.listNames(ctx, kind, client.Selection{Namespace: namespace, Prefix: word}, bare)
	}

	names, err := a.listNames(ctx, kind, client.Selection{Prefix: word}, short)
	if err != nil || word == "" {
		return names, err
	}

	// The word may also be the start of a namespace. A token doesn't have to be allowed to list those.
	namespaces, _ := a.NamesOf(client.KindNamespace)(ctx, word)
	for _, namespace := range namespaces {
		if namespace != catalog.DefaultNamespace {
			names = append(names, namespace+"/")
		}
	}

	return slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, word) }), nil
}

// DrainTargets completes NODE, or SERVICE/ID in two steps, so that it lists only one service's instances.
func (a *App) DrainTargets(ctx context.Context, word string) ([]string, error) {
	nodes, err := a.NamesOf(client.KindNode)(ctx, word)
	if word == "" {
		return nodes, err
	}

	// From here on, an error means only that the word is not what was tried, or that the token can't read that kind.
	names := nodes

	services, _ := a.NamesOf(client.KindService)(ctx, word)
	for _, service := range services {
		names = append(names, strings.TrimSuffix(service, "/")+"/")
	}

	typed := word[:max(strings.LastIndexByte(word, '/'), 0)]
	if service, err := a.Name(typed); err == nil {
		instances, _ := a.listNames(ctx, client.KindInstance, client.Selection{Namespace: service.Namespace, Prefix: service.Name},
			func(i client.Item) string {
				return strings.TrimSuffix(typed, service.Name) + i.Ref.Parts[1] + "/" + i.Ref.Parts[3]
			})
		names = append(names, instances...)
	}

	return slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, word) }), nil
}

func (a *App) listNames(ctx context.Context, kind client.Kind, sel client.Selection, name func(client.Item) string) ([]string, error) {
	api, err := a.Client()
	if err != nil {
		return nil, err
	}

	list, err := api.List(ctx, kind, sel)

	var names []string
	for _, item := range list.Items {
		names = append(names, name(item))
	}

	return names, err
}

// ContextNames lists the contexts.
func (a *App) ContextNames(context.Context, string) ([]string, error) {
	all, err := a.readContexts()
	return slices.Sorted(maps.Keys(all.Contexts)), err
}
