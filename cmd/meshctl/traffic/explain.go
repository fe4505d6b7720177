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

// question is a hypothetical request, given as SRC DST [METHOD PATH] and flags.
type question struct {
	headers []string
	port    string
}

func (q *question) flags(c *cobra.Command) {
	c.Flags().StringArrayVarP(&q.headers, "header", "H", nil, "request header, as NAME=VALUE (repeatable)")
	c.Flags().StringVar(&q.port, "port", "", "destination port name (default: the service's default port)")
}

func questionArgs(c *cobra.Command, args []string) error {
	if len(args) != 2 && len(args) != 4 {
		return cli.Usage("%s requires SRC DST or SRC DST METHOD PATH, got %d arguments", cli.CommandName(c), len(args))
	}
	return nil
}

// request returns an API client and the request that the arguments and flags describe.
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
			return nil, req, cli.Usage("invalid --header %q: expected NAME=VALUE", h)
		}
		if req.Headers == nil {
			req.Headers = map[string][]string{}
		}
		req.Headers[name] = append(req.Headers[name], value)
	}
	api, err := a.Client()
	return api, req, err
}

// CheckCommand returns the intention check command.
func CheckCommand(a *cli.App) *cobra.Command {
	var q question
	c := &cobra.Command{
		Use: "check SRC DST [METHOD PATH]", Short: "Check whether intentions allow a request", Args: questionArgs,
		Long: `Evaluate a request against the intentions, as a proxy would. The exit code is 3 if
the request is denied. To also check routing and instance health, use "meshctl
explain".`,
		Example: `  meshctl intention check web api
  meshctl intention check web api POST /v1/jobs -H x-tenant=acme`,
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
			first := a.PaintState(verdict)
			if access.Peer != "" {
				first = a.Paint(cli.Caution, terminal.Line("allowed, if peer "+access.Peer+" agrees"))
			}
			return cli.Verdict(access.Allowed, a.ShowText(first+": "+terminal.Line(access.Text)+"\n", t, access))
		},
	}
	q.flags(c)
	return cli.Reads(c)
}

// ExplainCommand returns the explain command.
func ExplainCommand(a *cli.App) *cobra.Command {
	var q question
	var f observerFlags
	c := &cobra.Command{
		Use: "explain SRC DST [METHOD PATH] | id:ID", Short: "Explain why a request succeeds or fails",
		Long: `Explain whether a request would reach its destination, where it would be routed,
and what would block it. The first line is the result, most often one of these:

  ALLOWED                  Intentions allow the request. The line adds if it cannot
                           be served, if recent calls failed, or if a peer mesh
                           has the last word.
  DENIED by policy         An intention denies the request, or none allows it.
  REDIRECTED               A route responds with a redirect.
  DEPENDS on the request   HTTP rules apply. Specify METHOD and PATH.

"Now" shows the last minute of calls from SRC to DST, their main failure, requests
that are waiting, and active alerts. It covers all paths, and all ports unless you
use --port. It does not affect the exit code.

The output also shows who last changed the intention. For a denied request, the
command after "next:" allows exactly that request. The exit code is 3 if the request
is denied or cannot be served. Refer to a service in a peer mesh as PEER:SERVICE.

Use id:ID to explain a request that already failed. ID is the mesh-error-id header
of a response, an ID from "meshctl denials" or "meshctl tap", or a trace ID. Each
proxy keeps its latest 1,024 denials and 1,024 errors; the exit code is 4 if none
has the ID. This requires the service:tap permission. With --local, or if no server
responds, root and members of the mesh group can query this host's agent instead.`,
		Example: `  meshctl explain web api
  meshctl explain web api POST /v1/jobs
  meshctl explain id:7f3a91`,
		Args: func(cmd *cobra.Command, args []string) error {
			if _, ok := errorID(args); ok {
				return nil
			}
			if f.local {
				return cli.Usage("--local applies only to id:ID")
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
			req.WithActivity = true
			e, err := api.Explain(cmd.Context(), req)
			if err != nil {
				return err
			}
			return showExplanation(a, e)
		},
	}
	q.flags(c)
	f.defineLocal(c)
	return cli.Reads(c)
}

// errorID returns the ID if the only argument has the form id:ID.
func errorID(args []string) (id string, ok bool) {
	if len(args) != 1 {
		return "", false
	}
	return strings.CutPrefix(args[0], "id:")
}

// headline returns an explanation's first line. It is green only if calls were observed to succeed.
func headline(e client.Explanation) (cli.Color, string) {
	failed := slices.ContainsFunc([]string{"DENIED", "REFUSED", "FAILED"}, func(word string) bool { return strings.HasPrefix(e.Verdict, word) })

	switch {
	case failed:
		return cli.Bad, e.Verdict
	case !e.Access.Allowed || !e.Works || e.Activity == nil:
		return cli.Caution, e.Verdict
	case e.Activity.Verdict == client.VerdictBad:
		return cli.Bad, e.Verdict + ", but " + e.Activity.Summary
	case e.Activity.Verdict == client.VerdictGood:
		return cli.Good, e.Verdict
	default:
		return cli.Caution, e.Verdict
	}
}

func showExplanation(a *cli.App, e client.Explanation) error {
	var b strings.Builder

	color, first := headline(e)
	b.WriteString(a.Paint(color, terminal.Line(first)) + "\n")

	if e.Activity != nil {
		b.WriteString("Now:\n")
		for _, fact := range e.Activity.Facts {
			b.WriteString(cli.FactLine(fact))
		}

		b.WriteString("Configuration and status (not proof that calls succeed):\n")
	}

	for _, fact := range e.Facts {
		if fact.Mark == client.FactOK { // only observed calls get a check mark
			terminal.Fprintf(&b, " · %s\n", fact.Text)
		} else {
			b.WriteString(cli.FactLine(fact))
		}
	}

	for _, n := range e.Next {
		terminal.Fprintf(&b, "   next: %s\n", a.Suggestion(n))
	}
	t := cli.FactTable(e.Facts)
	t.Names = []string{e.Verdict}
	return cli.Verdict(e.Access.Allowed && e.Works, a.ShowText(b.String(), t, e))
}

// explain explains the request with the ID that its client received. If the servers are unreachable or don't know the ID, it
// also queries the local agent, which may be disconnected from them.
func (o *observer) explain(ctx context.Context, id string) error {
	if !flow.ValidID(id) && !flow.ValidTraceID(id) {
		return cli.Usage("invalid ID %q: expected a mesh-error-id (6 lowercase hexadecimal digits) or a trace ID (32 digits)", id)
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
		o.app.Note("%d requests share this ID; explaining the latest (use -o json to see all)", len(stopped))
	}
	return showExplanation(o.app, e)
}
