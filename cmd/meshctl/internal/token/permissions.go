package token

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

// CanCommand returns the can-i command.
func CanCommand(a *cli.App) *cobra.Command {
	var accessor string
	c := &cobra.Command{
		Use: "can-i VERB KIND [NAME]", Short: "Check whether a token has a permission", Args: cobra.RangeArgs(2, 3),
		Long: `Check whether your token, or another token, may read, write or tap a resource. The
output names the rule that allows it, or the rule that is missing. Without NAME,
the check covers all resources of the kind. Exits with code 0 for yes and 3 for no.`,
		Example: "  meshctl can-i write intention default/api\n  meshctl can-i read nodes\n  meshctl can-i write service shop/cart --token-accessor 1f0c6a41d5b92e83",
		RunE: func(cmd *cobra.Command, args []string) error {
			req := client.CanRequest{Verb: strings.ToLower(args[0]), Kind: policyKind(args[1]), Accessor: accessor}
			if namespaced, _ := catalog.ScopeOfKind(req.Kind); !namespaced {
				if err := a.RejectNamespace(args[1] + " has no namespace"); err != nil {
					return err
				}
			}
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
			return cli.Verdict(can.Allowed, a.ShowText(a.PaintState(word)+": "+terminal.Line(can.Text)+"\n", t, can))
		},
	}
	c.Flags().StringVar(&accessor, "token-accessor", "", "check this token instead of your own; requires permission to read it")
	return c
}

// policyKind parses a resource kind as used in access policies. It accepts singular and plural forms, and "-" for "_".
func policyKind(s string) string {
	s = strings.ReplaceAll(strings.ToLower(s), "-", "_")
	for _, k := range catalog.PolicyKinds() {
		if s == k || s == client.Kind(k).Collection() {
			return k
		}
	}
	return s // let the servers report the error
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

// WhoamiCommand returns the whoami command.
func WhoamiCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "whoami", Short: "Show the current token and its permissions", Args: cli.NoArgs,
		Example: "  meshctl whoami\n  meshctl whoami --context prod",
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
