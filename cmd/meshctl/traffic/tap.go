package traffic

import (
	"context"
	"errors"
	"iter"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

// TapCommand returns the tap command.
func TapCommand(a *cli.App) *cobra.Command {
	var f observerFlags
	var q flow.Query
	var limit int
	c := &cobra.Command{
		Use: "tap", Short: "Stream live requests and TCP connections", Args: cli.NoArgs,
		Long: `Stream requests and TCP connections as they complete, with their source, destination,
and result, until you press Ctrl-C. Denied requests have an ID that you can pass to
"meshctl explain id:ID". Headers, query strings, and bodies are never captured, and
paths are truncated to 256 bytes. With -o json, each record is one line.

Each request appears once, as seen by the destination's proxy. The caller's side is
shown only for requests that never arrived or that went to a peer mesh. Use --both
to see both sides; --local always does.

Tapping adds overhead only while it runs, and never blocks traffic. If the output
cannot keep up, records are dropped and counted.

Requires the service:tap permission. With --local, or if no server responds, only
this host's proxies are tapped, which requires root or membership in the mesh group.

Related commands:
  meshctl denials          Recently denied requests, without a running tap
  meshctl egress observe   Calls to hosts outside the mesh`,
		Example: `  meshctl tap --src web --dst api
  meshctl tap --dst api --status 5xx --path /v1/ -o json
  sudo meshctl tap --local`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			o, err := f.observe(a)
			if err != nil {
				return err
			}
			q.Source, q.Destination = f.sides(cmd.Context(), a)
			q.Want = flow.Records
			if err := q.Validate(); err != nil {
				return cli.Usage("%v", err)
			}
			o.noteUnknown(cmd.Context(), q.Source, q.Destination)
			return o.tap(cmd.Context(), q, limit)
		},
	}
	f.define(c)
	c.Flags().StringVar(&q.Status, "status", "", "filter by status code (403) or class (5xx); a gRPC status counts as its HTTP equivalent")
	c.Flags().StringVar(&q.Method, "method", "", "filter by HTTP method")
	c.Flags().StringVar(&q.Path, "path", "", "filter by path prefix")
	c.Flags().BoolVar(&q.Denied, "denied", false, "show only denied requests and rejected connections")
	c.Flags().BoolVar(&q.Both, "both", false, "show each request from both the caller's and the destination's proxy")
	c.Flags().StringVar(&q.TraceID, "trace-id", "", "filter by trace ID")
	c.Flags().BoolVar(&q.Observed, "observed", false, "show only requests whose outcome an intention in observe mode would change")
	c.Flags().IntVar(&limit, "limit", 0, "exit after this many records")
	c.Flags().BoolP("follow", "f", true, "stream until interrupted or until --limit is reached")
	return cli.Reads(c)
}

// noteUnknown warns about each filter that names a service that doesn't exist, because a typo would look like a lack of traffic.
func (o *observer) noteUnknown(ctx context.Context, filters ...string) {
	for _, filter := range filters {
		name, err := catalog.ParseName(filter)
		if o.local || err != nil { // a wildcard, a SPIFFE ID or a peer mesh's service
			continue
		}

		// The tap itself reports any other error.
		_, err = o.api.Get(ctx, client.Ref{Kind: client.KindService, Parts: []string{name.Namespace, name.Name}})
		if missing, ok := errors.AsType[*client.Error](err); ok && missing.Code == client.CodeNotFound {
			o.app.Note("%s", missing.Message)
			if missing.Next != "" {
				o.app.Note("%s", missing.Next)
			}
		}
	}
}

// errShown stops a tap that has reached its record limit.
var errShown = errors.New("record limit reached")

// tap shows records until the command is interrupted, or limit of them are shown.
func (o *observer) tap(ctx context.Context, q flow.Query, limit int) error {
	out, shown := newRecordStream(o.app), 0
	err := o.follow(ctx, func() iter.Seq2[flow.Answer, error] {
		asked := q
		asked.Both = q.Both || o.local // a single host sees only one side of most calls
		return o.api.Tap(ctx, asked)
	}, func(answer flow.Answer) error {
		if err := out.PrintHeader(); err != nil {
			return err
		}
		for i := range answer.Records {
			if err := out.print(&answer.Records[i]); err != nil {
				return err
			}
			if shown++; limit > 0 && shown >= limit {
				return errShown
			}
		}
		return nil
	})
	if errors.Is(err, errShown) {
		return nil
	}
	return err
}
