package main

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/resource"
	"github.com/meshd/meshd/server/client"
)

// completeKind completes KIND, and then the names of that kind.
func completeKind(a *cli.App) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		if len(args) == 0 {
			return resource.Collections(), cobra.ShellCompDirectiveNoFileComp
		}
		kind, err := resource.ParseKind(args[0])
		n := 2
		switch {
		case err != nil:
			return nil, cobra.ShellCompDirectiveNoFileComp
		case kind == client.KindIntention:
			kind, n = client.KindService, 3 // its source and its destination
		case kind == client.KindInstance:
			kind = client.KindService // instances are selected by service name
		}
		return cli.Complete(n, a.NamesOf(kind))(c, args, word)
	}
}

// completeCan completes VERB, KIND, and then the names of any resources of that kind.
func completeCan(a *cli.App) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		switch len(args) {
		case 0:
			return []string{catalog.VerbRead, catalog.VerbWrite, catalog.VerbTap}, cobra.ShellCompDirectiveNoFileComp
		case 1:
			return catalog.PolicyKinds(), cobra.ShellCompDirectiveNoFileComp
		}
		kind := client.Kind(args[1])
		switch {
		case !slices.Contains(client.Kinds(), kind):
			return nil, cobra.ShellCompDirectiveNoFileComp
		case kind == client.KindIntention, kind == client.KindInstance:
			kind = client.KindService // rules refer to this kind by service name
		}
		return cli.Complete(3, a.NamesOf(kind))(c, args, word)
	}
}

// tokenNames lists token accessors with their descriptions.
func tokenNames(a *cli.App) cli.Names {
	return func(ctx context.Context, _ string) ([]string, error) {
		api, err := a.Client()
		if err != nil {
			return nil, err
		}
		all, err := api.Tokens(ctx)
		var names []string
		for _, t := range all.Tokens {
			names = append(names, cobra.CompletionWithDesc(t.Accessor, t.Description))
		}
		return names, err
	}
}

// serverNames lists the names of the servers in the cluster.
func serverNames(a *cli.App) cli.Names {
	return func(ctx context.Context, _ string) ([]string, error) {
		api, err := a.Client()
		if err != nil {
			return nil, err
		}
		status, err := api.Status(ctx) // doesn't contact the other servers
		var names []string
		for _, m := range status.Members {
			names = append(names, m.Name)
		}
		return names, err
	}
}

// completions registers shell completion for arguments and flags.
func completions(a *cli.App, root *cobra.Command) {
	node, service := a.NamesOf(client.KindNode), a.NamesOf(client.KindService)
	policy, role, token, server := a.NamesOf(client.KindPolicy), a.NamesOf(client.KindRole), tokenNames(a), serverNames(a)
	arguments := map[string]cobra.CompletionFunc{"get": completeKind(a), "delete": completeKind(a), "can-i": completeCan(a)}
	for _, c := range []struct {
		paths string
		n     int
		names cli.Names
	}{
		{"services, instances", 1, service},
		{"explain, intention allow, intention deny, intention get, intention delete, intention check, intention history", 2, service},
		{"rollout, rollout start, drill, drill start, drill stop, drill report", 1, service},
		{"rollout status, rollout history, rollout pause, rollout resume, rollout promote, rollout undo", 1, a.NamesOf(client.KindRollout)},
		{"nodes, nodes leave", 1, node},
		{"drain, undrain", 1, a.DrainTargets},
		{"policy get, policy delete", 1, policy},
		{"role get, role delete", 1, role},
		{"token get, token rotate, token delete", 1, token},
		{"context use, context delete", 1, a.ContextNames},
		{"operator raft transfer, operator raft remove", 1, server},
	} {
		for path := range strings.SplitSeq(c.paths, ", ") {
			arguments[path] = cli.Complete(c.n, c.names)
		}
	}
	for path, complete := range arguments {
		if c, _, err := root.Find(strings.Fields(path)); err == nil {
			c.ValidArgsFunction = complete
		}
	}
	for _, f := range []struct {
		paths, flag string
		names       cli.Names
	}{
		{"drain, undrain, check", "node", node},
		{"tap, denials, top", "src", service},
		{"tap, denials, top", "dst", service},
		{"token create", "policy", policy},
		{"token create", "role", role},
		{"can-i", "token-accessor", token},
		{"", "context", a.ContextNames},
		{"", "namespace", a.NamesOf(client.KindNamespace)},
	} {
		for path := range strings.SplitSeq(f.paths, ", ") {
			if c, _, err := root.Find(strings.Fields(path)); err == nil {
				_ = c.RegisterFlagCompletionFunc(f.flag, cli.Complete(0, f.names)) // the flag exists
			}
		}
	}
	_ = root.RegisterFlagCompletionFunc("output", cobra.FixedCompletions(cli.Formats(), cobra.ShellCompDirectiveNoFileComp)) // the flag exists
}
