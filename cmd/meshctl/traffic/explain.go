package traffic

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// question is a request that might be made: SRC DST [METHOD PATH] and flags.
type question struct {
	headers []string
	port    string
}

func (q *question) flags(c *cobra.Command) {
	c.Flags().StringArrayVarP(&q.headers, "header", "H", nil, `a request header "name=value"; may be repeated`)
	c.Flags().StringVar(&q.port, "port", "", "port of the destination by name; its default port if not given")
}

func questionArgs(c *cobra.Command, args []string) error {
	if len(args) != 2 && len(args) != 4 {
		return cli.Usage("%s takes SRC DST, or SRC DST METHOD PATH; got %d arguments", cli.CommandName(c), len(args))
	}
	return nil
}

// request reads the question, and finds the servers that can answer it.
func (q *question) request(a *cli.App, args []string) (*client.Client, client.AccessRequest, error) {
	req := client.AccessRequest{Source: a.Qualify(args[0]), Destination: a.Qualify(args[1]), Port: q.port}
	if err := a.CheckFormat(); err != nil {
		return nil, req, err
	}
	if len(args) == 4 {
		req.Method, req.Path = args[2], args[3]
	}
	for _, h := range q.headers {
		name, value, ok := strings.Cut(h, "=")
		if !ok {
			return nil, req, cli.Usage("--header %q: write name=value", h)
		}
		if req.Headers == nil {
			req.Headers = map[string][]string{}
		}
		req.Headers[name] = append(req.Headers[name], value)
	}
	api, err := a.Client()
	return api, req, err
}

// CheckCommand returns the command intention check.
func CheckCommand(a *cli.App) *cobra.Command {
	var q question
	c := &cobra.Command{
		Use: "check SRC DST [METHOD PATH]", Short: "decide a request as a proxy would; exit 3 if denied", Args: questionArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			api, req, err := q.request(a, args)
			if err != nil {
				return err
			}
			access, err := api.Check(cmd.Context(), req)
			if err != nil {
				return err
			}
			verdict := "denied"
			switch {
			case access.Allowed:
				verdict = "allowed"
			case access.Reason == client.ReasonDepends:
				verdict = "depends"
			}
			t := cli.Table{Columns: []string{"VERDICT", "WHY"}}
			t.Add(verdict, verdict, access.Text)
			return cli.Verdict(access.Allowed, a.ShowText(verdict+": "+terminal.Line(access.Text)+"\n", t, access))
		},
	}
	q.flags(c)
	return c
}

// ExplainCommand returns the command explain.
func ExplainCommand(a *cli.App) *cobra.Command {
	var q question
	var f observerFlags
	c := &cobra.Command{
		Use: "explain SRC DST [METHOD PATH] | id:ID", Short: "say what would become of a request, and why; exit 3 if it would not arrive",
		Long: `explain says what would become of a request, and why, with the next command to type.

id:ID explains what has happened: ID is the mesh-error-id of a response, or the ID
of a line of "meshctl denials" or "meshctl tap". The proxies keep their newest 1,024
denials, and as many errors. Without a server, root and the group mesh ask the agent
of the host; so does --local.`,
		Example: "  meshctl explain web api POST /v1/jobs\n  meshctl explain id:7f3a91",
		Args: func(cmd *cobra.Command, args []string) error {
			if _, ok := errorID(args); ok {
				return nil
			}
			if f.local {
				return cli.Usage("--local is for id:ID")
			}
			return questionArgs(cmd, args)
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if id, ok := errorID(args); ok {
				o, err := f.observe(a)
				if err != nil {
					return err
				}
				return o.explain(cmd.Context(), id)
			}
			api, req, err := q.request(a, args)
			if err != nil {
				return err
			}
			e, err := api.Explain(cmd.Context(), req)
			if err != nil {
				return err
			}
			return showExplanation(a, e)
		},
	}
	q.flags(c)
	f.defineLocal(c)
	return c
}

// errorID returns the ID of the one argument id:ID.
func errorID(args []string) (id string, ok bool) {
	if len(args) != 1 {
		return "", false
	}
	return strings.CutPrefix(args[0], "id:")
}

func showExplanation(a *cli.App, e client.Explanation) error {
	var b strings.Builder
	b.WriteString(terminal.Line(e.Verdict) + "\n")
	for _, f := range e.Facts {
		b.WriteString(cli.FactLine(f))
	}
	for _, n := range e.Next {
		terminal.Fprintf(&b, "   next: %s\n", n)
	}
	t := cli.FactTable(e.Facts)
	t.Names = []string{e.Verdict}
	return cli.Verdict(e.Access.Allowed && e.Works, a.ShowText(b.String(), t, e))
}

// explain explains the request with the ID that its client got. If this host has an
// agent, that is asked, too: it may be cut off from the servers.
func (o *observer) explain(ctx context.Context, id string) error {
	if !flow.ValidID(id) && !flow.ValidTraceID(id) {
		return cli.Usage("%q is no mesh-error-id: it has six hexadecimal digits, in lower case; a trace id has 32", id)
	}
	e, err := o.api.ExplainID(ctx, id)
	if here, unknown := o.spare, client.CodeOf(err) == client.CodeNotFound; here != nil && (unknown || err != nil && o.fallBack(err)) {
		own, failed := here.ExplainID(ctx, id)
		if failed == nil || !unknown {
			e, err = own, failed
		}
	}
	if err != nil {
		return err
	}
	stopped := slices.DeleteFunc(slices.Clone(e.Records), func(r flow.Record) bool { return r.Verdict == flow.Passed })
	if len(stopped) > 1 {
		o.app.Note("by chance %d requests have this id; the newest is explained, -o json shows all", len(stopped))
	}
	return showExplanation(o.app, e)
}
