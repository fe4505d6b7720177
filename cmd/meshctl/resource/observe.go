package resource

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

// storedIntention decodes an intention that will be written back. It rejects unknown fields, so that conditions from a newer
// version aren't lost.
func storedIntention(item client.Item) (i intentions.Intention, err error) {
	d := json.NewDecoder(bytes.NewReader(item.Spec))
	d.DisallowUnknownFields()
	if err := d.Decode(&i); err != nil {
		return i, fmt.Errorf("cannot decode intention %s with this version of meshctl: %w", item.Name, err)
	}
	return i, nil
}

// combine applies merge to the observed or the enforced part of the stored intention, depending on the flags. The other part is unchanged.
func (f *intentionFlags) combine(next *intentions.Intention, old intentions.Intention) (done bool, err error) {
	enforced, inForce := old.Enforced()
	observed, observing := old.Observed()
	switch {
	case !inForce && !f.observe && !f.replace:
		return false, cli.Fail(cli.ExitConflict, "intention %s → %s already exists (%s); nothing was changed\n  → retry with --observe or --replace, or run: %s",
			old.Source, old.Destination, describe(old), shell.Command("meshctl intention enforce %s %s", old.Source, old.Destination))
	case !inForce:
		return f.merge(next, old)
	case !f.observe:
		done, err = f.merge(next, enforced)
		next.Observe = old.Observe
		return done, err
	case f.life > 0:
		return false, cli.Usage("cannot use --for while observing a change, because the enforced intention would also expire")
	}
	reason := cmp.Or(next.Reason, old.Reason)
	next.Reason, next.Expires = old.Reason, old.Expires
	enforced.Temporary = nil
	enforced.Mode = intentions.ModeObserve // so that the two can be compared
	switch {
	case observing:
		done, err = f.merge(next, observed)
	case f.add:
		_, err = f.merge(next, enforced)
	}
	if err == nil && equalIntentions(*next, enforced) {
		err = cli.Fail(cli.ExitConflict, "intention %s → %s is already enforced with these settings, so there is nothing to observe\n"+
			"  → to see which calls depend on it, observe a different action or different rules: %s", old.Source, old.Destination, observeOpposite(old))
	}
	trial := &intentions.Trial{Action: next.Action, Rules: next.Rules, Ports: next.Ports, JWT: next.JWT}
	*next = old
	next.Observe, next.Reason = trial, reason
	return done && reason == old.Reason, err
}

// observeOpposite returns the command that shows which calls depend on an intention.
func observeOpposite(i intentions.Intention) string {
	action := intentions.Deny
	if i.Action == intentions.Deny {
		action = intentions.Allow
	}
	return shell.Command("meshctl intention %s %s %s --observe --replace", string(action), i.Source, i.Destination)
}

func observeCommand(a *cli.App) *cobra.Command {
	f := &intentionFlags{observe: true}
	c := writeIntention(a, f, intentions.Allow, "Try out an intention in observe mode")
	c.Use = "observe SRC DST"
	c.Long = `Create an allow intention in observe mode. Proxies record which calls it would affect,
but keep enforcing the current intentions. This is the same as "meshctl intention
allow --observe"; see that command for the syntax of SRC, DST, and HTTP rules.

Review the results with "meshctl intention observed". Then run "meshctl intention
enforce" to enforce the change, or use --stop to discard it.`
	c.Example = "  meshctl intention observe web api --http \"GET /v1/*\"\n  meshctl intention observe web api --stop"
	stop := c.Flags().Bool("stop", false, "discard the observed change and keep the enforced intention")
	write := c.RunE
	c.RunE = func(cmd *cobra.Command, args []string) error {
		if !*stop {
			return write(cmd, args)
		}
		for _, name := range []string{"http", "port", "for", "reason", "add", "replace", "jwt", "audience", "claim"} {
			if cmd.Flags().Changed(name) {
				return cli.Usage("--stop discards the entire observed change and cannot be combined with --%s", name)
			}
		}
		return stopObserving(cmd.Context(), a, args[0], args[1], f.wait)
	}
	return c
}

func stopObserving(ctx context.Context, a *cli.App, source, destination string, w waiter) error {
	key, err := intentionKey(a, source, destination)
	if err != nil {
		return err
	}
	api, err := a.Client()
	if err != nil {
		return err
	}
	item, err := api.Get(ctx, client.IntentionRef(key))
	if err != nil {
		return err
	}
	stored, err := storedIntention(item)
	if err != nil {
		return err
	}
	stored.Observe = nil
	spec, err := json.Marshal(stored)
	if err != nil {
		return err
	}
	return w.change(ctx, a, api, keyServices(key), func() (client.Result, error) {
		if stored.Mode == intentions.ModeObserve {
			return deleteOne(ctx, a, api, item.Ref, item.Revision)
		}
		return put(ctx, a, api, item.Ref, spec, item.Revision)
	})
}

func observedCommand(a *cli.App) *cobra.Command {
	var source, destination, since string
	c := &cobra.Command{
		Use: "observed", Short: "List calls that observed intentions would allow or deny", Args: cli.Exactly(0, "no arguments (use --src and --dst)"),
		Long: `List the calls from the last 24 hours that would have had a different outcome if
all intentions in observe mode were enforced, and the calls that were allowed only
because their namespace is in observe mode.

Requires the service:tap permission.`,
		Example: `  meshctl intention observed --dst api --since 1h`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			from, err := cli.ParseSince(since, time.Now())
			if err != nil {
				return err
			}
			list, err := api.Observed(ctx, a.Qualify(source), a.Qualify(destination), from)
			if err != nil {
				return err
			}
			for _, host := range list.Silent {
				a.Note("calls may be missing from a host that could not be queried: %s", host)
			}
			for _, text := range list.Inexact {
				a.Note("counts are approximate: %s", text)
			}
			if list.Outdated > 0 {
				a.Note("%d calls are omitted because their intentions have since changed", list.Outdated)
			}
			if len(list.Calls) == 0 && a.Human() {
				a.Note("this covers only recorded calls: it is no evidence about callers that were idle")
			}
			t := cli.Table{Columns: []string{"WOULD", "SOURCE", "DESTINATION", "REQUEST", "CALLS", "LAST", "BY", "REASON", "PORT"}, Wide: 8}
			for _, c := range list.Calls {
				calls := strconv.FormatUint(c.Calls, 10)
				if c.Calls == 0 && a.Human() {
					calls = "open"
				}
				t.Add(c.Source+" → "+c.Destination, string(c.Would), c.Source, c.Destination, cmp.Or(strings.TrimSpace(c.Method+" "+c.Path), "tcp "+c.Port),
					calls, a.Ago(c.Last), cmp.Or(c.Intention, "namespace"), string(c.Reason), c.Port)
			}
			return a.Show(t, list)
		}),
	}
	c.Flags().StringVar(&source, "src", "", "filter by source")
	c.Flags().StringVar(&destination, "dst", "", "filter by destination")
	c.Flags().StringVar(&since, "since", "", "show only calls newer than a duration (10m) or a time (2026-03-01T09:00:00Z)")
	return cli.Reads(c)
}

func enforceCommand(a *cli.App) *cobra.Command {
	var req client.EnforceRequest
	var all string
	var w waiter
	c := &cobra.Command{
		Use: "enforce [SRC DST]", Short: "Enforce intentions that are in observe mode",
		Long: `Enforce an intention that is in observe mode, or use --all to enforce every such
intention for a destination. Review the impact first with "meshctl intention
observed".`,
		Example: `  meshctl intention enforce web api --wait
  meshctl intention enforce --all 'shop/*' --dry-run`,
		Args: func(cmd *cobra.Command, args []string) error {
			if all != "" {
				return cli.Exactly(0, "no arguments with --all DST")(cmd, args)
			}
			return cli.Exactly(2, "a source and a destination, or --all DST")(cmd, args)
		},
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			if req.Destination = a.Qualify(all); all == "" {
				if _, err := intentionKey(a, args[0], args[1]); err != nil { // an empty source must not mean all
					return err
				}
				req.Source, req.Destination = a.Qualify(args[0]), a.Qualify(args[1])
			}
			req.DryRun = a.DryRun
			trial := req
			trial.DryRun = true
			planned, err := api.Enforce(client.WithoutEffect(ctx), trial) // the dry run determines which proxies to wait for
			if err != nil {
				return err
			}
			if len(planned.Changes) == 0 {
				a.Note("no intentions for %s are in observe mode", req.Destination)
			}
			req.Digest = planned.Digest
			return w.change(ctx, a, api, changedServices(planned.Changes), func() (client.Result, error) { return api.Enforce(ctx, req) })
		}),
	}
	c.Flags().StringVar(&all, "all", "", "enforce all observed intentions for `DST`: SERVICE, NAMESPACE/*, or *")
	c.Flags().BoolVar(&req.Alone, "alone", false, "enforce the intention even if narrower intentions for the same calls remain in observe mode")
	w.flags(c)
	return a.Writes(c)
}
