package main

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/resource"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

func canCommand(a *cli.App) *cobra.Command {
	var accessor string
	c := &cobra.Command{
		Use: "can-i VERB KIND [NAME]", Short: "tell whether a token may do something: exit 0 yes, 3 no", Args: cobra.RangeArgs(2, 3),
		Long: `can-i asks the servers whether the token in use, or another one, may read, write
or tap something, and which rule allows it, or which would. Without a name, all of
the kind are meant. It ends with 0 for yes and 3 for no.`,
		Example: "  meshctl can-i write intention default/api\n  meshctl can-i read nodes\n  meshctl can-i write service shop/cart --token-accessor 1f0c6a41d5b92e83",
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := a.CheckFormat(); err != nil {
				return err
			}
			req := client.CanRequest{Verb: args[0], Kind: policyKind(args[1]), Accessor: accessor}
			if len(args) == 3 {
				req.Namespace, req.Name = object(a, req.Kind, args[2])
			} else if namespaced, _ := catalog.ScopeOfKind(req.Kind); namespaced {
				req.Namespace = a.CurrentNamespace()
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			can, err := api.Can(cmd.Context(), req)
			if err != nil {
				return err
			}
			word := map[bool]string{true: "yes", false: "no"}[can.Allowed]
			t := cli.Table{Columns: []string{"ALLOWED", "POLICY", "TEXT"}}
			t.Add(word, word, can.Policy, can.Text)
			return cli.Verdict(can.Allowed, a.ShowText(word+": "+terminal.Line(can.Text)+"\n", t, can))
		},
	}
	c.Flags().StringVar(&accessor, "token-accessor", "", "ask about this token; takes the right to read it")
	return c
}

// policyKind reads a kind of policies, in singular or plural, with "-" for "_".
func policyKind(s string) string {
	s = strings.ReplaceAll(s, "-", "_")
	for _, k := range catalog.PolicyKinds() {
		if s == k || s == client.Kind(k).Collection() {
			return k
		}
	}
	return s // the servers say what is wrong with it
}

// object splits the NAME of can-i into namespace and name.
func object(a *cli.App, kind, name string) (namespace, rest string) {
	if namespaced, _ := catalog.ScopeOfKind(kind); !namespaced {
		return "", name
	}
	ns, rest, has := strings.Cut(a.Qualify(name), "/")
	if !has {
		return catalog.DefaultNamespace, ns
	}
	return ns, rest
}

func whoamiCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "whoami", Short: "show the token in use, and what it may do", Args: cli.NoArgs,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			who, err := api.Whoami(ctx)
			if err != nil {
				return err
			}
			text := "local: the admin socket of a server"
			if who.Token != nil {
				text = tokenText(*who.Token)
			}
			if a.Human() {
				a.Note("%s", text)
			}
			t := cli.Table{Columns: []string{"KINDS", "NAMESPACE", "NAME", "VERBS"}}
			for _, r := range who.Rules {
				t.Add(resource.RuleText(r), strings.Join(r.Kinds, ","), r.Namespace, r.Name, strings.Join(r.Verbs, ","))
			}
			return a.Show(t, who)
		}),
	}
}
