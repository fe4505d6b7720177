package resource

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

const (
	sessionPollInterval = 500 * time.Millisecond
	// closeMargin is how long --close-sessions waits beyond --timeout, because the proxy may use all of that time.
	closeMargin = 5 * time.Second
	// maxSessionLines limits the session groups that are printed.
	maxSessionLines = 10
)

// sessionFlags holds the flags of drain that concern open sessions.
type sessionFlags struct{ wait, close bool }

func (f *sessionFlags) define(c *cobra.Command) {
	c.Flags().BoolVar(&f.wait, "wait-sessions", false, "like --wait, but also wait until callers have closed their open sessions")
	c.Flags().BoolVar(&f.close, "close-sessions", false, "close the open sessions gradually within --timeout, and wait until they are gone")
}

// apply adjusts the request and the waiter to the flags.
func (f *sessionFlags) apply(req *client.DrainRequest, w *waiter) error {
	if w.on = w.on || f.wait || f.close; !f.close {
		return nil
	}
	if w.limit < client.MinCloseSessionsWithin || w.limit > client.MaxCloseSessionsWithin {
		return cli.Usage("invalid --timeout %s: with --close-sessions, it must be between 1s and 24h", w.limit)
	}
	req.CloseSessionsWithin = catalog.Duration(w.limit)
	return nil
}

// follow reports the open sessions after a drain that was written at start, and waits for them if a flag asks for that.
func (f *sessionFlags) follow(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, w *waiter, start time.Time) error {
	if !f.wait && !f.close {
		if showSessions(ctx, a, api, ref, w.on) {
			a.Note("these sessions stay open; use --wait-sessions to wait for them, or --close-sessions to close them")
		}
		return nil
	}
	deadline := start.Add(w.limit)
	if f.close {
		deadline = deadline.Add(closeMargin)
	}
	defer a.Progress("Waiting for sessions to close")()
	for first := true; ; first = false {
		status, err := api.DrainStatus(ctx, ref)
		switch code := client.CodeOf(err); {
		case err == nil:
		case code == client.CodeUnreachable || code == client.CodeUnavailable:
			status.Incomplete = err.Error()
		default:
			return err
		}
		late := time.Now().After(deadline)
		if status.OpenSessions == 0 && status.Incomplete == "" {
			a.Note("no open sessions, %.1f s", time.Since(start).Seconds())
			return nil
		}
		if first || late {
			noteSessions(a, &status)
		}
		if late {
			return f.timedOut(ref, &status, w.limit)
		}
		if !retry.Sleep(ctx, sessionPollInterval) {
			return ctx.Err()
		}
	}
}

func (f *sessionFlags) timedOut(ref client.Ref, status *client.DrainStatus, limit time.Duration) error {
	switch {
	case status.Incomplete != "":
		return cli.Fail(cli.ExitUnknown, "cannot confirm that all sessions have closed: %s; the drain stays in effect", status.Incomplete)
	case !status.Drained:
		return cli.Fail(cli.ExitUnknown, "sessions are still open after %s, because the drain was removed in the meantime", limit)
	case f.close:
		return cli.Fail(cli.ExitUnknown, "sessions are still open after %s; the drain stays in effect, and the proxy will close them\n  → meshctl proxy status", limit)
	}
	template, values := "meshctl drain %s --close-sessions", []string{ref.Parts[0]}
	if ref.Kind == client.KindInstance {
		template, values = template+" --node %s", []string{serviceOf(ref).String() + "/" + ref.Parts[3], ref.Parts[2]}
	}
	if status.Reason != "" {
		template, values = template+" --reason %s", append(values, status.Reason)
	}
	return cli.Fail(cli.ExitUnknown, "sessions are still open after %s, and the drain stays in effect\n  → %s", limit, shell.Command(template, values...))
}

// showSessions prints the open sessions, and reports whether there are any. If verbose is set, it also prints that there are none, or
// why that is unknown. It never fails, because the drain itself has succeeded.
func showSessions(ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, verbose bool) bool {
	status, err := api.DrainStatus(ctx, ref)
	if err != nil {
		status.Incomplete = err.Error()
	}
	switch {
	case status.OpenSessions > 0, verbose && status.Incomplete != "":
		noteSessions(a, &status)
	case verbose:
		a.Note("no open sessions")
	}
	return status.OpenSessions > 0
}

func noteSessions(a *cli.App, status *client.DrainStatus) {
	if status.OpenSessions > 0 {
		a.Note("open sessions: %d", status.OpenSessions)
	}
	for _, g := range status.Sessions[:min(len(status.Sessions), maxSessionLines)] {
		domain := g.Destination.TrustDomain
		instance := fmt.Sprintf("%s/%s", a.Peers.Short(g.Destination, domain), g.Instance)
		a.Note("  %d from %s to %s, port %s, open for up to %s", g.Count, a.Peers.Short(g.Source, domain), instance, g.Port,
			max(time.Since(g.Since), 0).Round(time.Second))
	}
	if more := len(status.Sessions) - maxSessionLines; more > 0 {
		a.Note("  and %d more callers", more)
	}
	if status.Incomplete != "" {
		a.Note("warning: cannot count all open sessions: %s", status.Incomplete)
	}
}
