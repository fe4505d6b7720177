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

// storedIntention reads strictly what is to be written back: a condition of a later version must not get lost.
func storedIntention(item client.Item) (i intentions.Intention, err error) {
	d := json.NewDecoder(bytes.NewReader(item.Spec))
	d.DisallowUnknownFields()
	if err := d.Decode(&i); err != nil {
		return i, fmt.Errorf("intention %s: this version cannot read it: %w", item.Name, err)
	}
	return i, nil
}

// combine is merge for the part of the stored intention that the flags are about: the observed
// one, or the one in force. The other part stays.
func (f *intentionFlags) combine(next *intentions.Intention, old intentions.Intention) (done bool, err error) {
	enforced, inForce := old.Enforced()
	observed, observing := old.Observed()
	switch {
	case !inForce && !f.observe && !f.replace:
		return false, cli.Fail(cli.ExitConflict, "intention %s → %s is %s; nothing was changed\n  → repeat with --observe or --replace, or: %s",
			old.Source, old.Destination, describe(old), shell.Command("meshctl intention enforce %s %s", old.Source, old.Destination))
	case !inForce:
		return f.merge(next, old)
	case !f.observe:
		done, err = f.merge(next, enforced)
		next.Observe = old.Observe
		return done, err
	case f.life > 0:
		return false, cli.Usage("--for would end the intention that is in force: leave it out while you observe a change")
	}
	reason := cmp.Or(next.Reason, old.Reason)
	next.Reason, next.Expires = old.Reason, old.Expires
	enforced.Mode = intentions.ModeObserve // to compare it
	switch {
	case observing:
		done, err = f.merge(next, observed)
	case f.add:
		_, err = f.merge(next, enforced)
	}
	if err == nil && equalIntentions(*next, enforced) {
		err = cli.Fail(cli.ExitConflict, "intention %s → %s is in force and says just that, so there is nothing to observe\n"+
			"  → to see what depends on it, observe another action or other rules: meshctl intention allow|deny --observe", old.Source, old.Destination)
	}
	trial := &intentions.Trial{Action: next.Action, Rules: next.Rules, Ports: next.Ports, JWT: next.JWT}
	*next = old
	next.Observe, next.Reason = trial, reason
	return done && reason == old.Reason, err
}

func observeCommand(a *cli.App) *cobra.Command {
	f := &intentionFlags{observe: true}
	c := writeIntention(a, f, intentions.Allow, "count what an allow would change, as allow --observe does; or stop observing")
	c.Use = "observe SRC DST"
	c.Example = "  meshctl intention observe web api --http \"GET /v1/*\"\n  meshctl intention observe web api --stop"
	stop := c.Flags().Bool("stop", false, "drop what is observed; what is in force stays")
	write := c.RunE
	c.RunE = func(cmd *cobra.Command, args []string) error {
		if !*stop {
			return write(cmd, args)
		}
		for _, name := range []string{"http", "port", "for", "reason", "add", "replace", "jwt", "audience", "claim"} {
			if cmd.Flags().Changed(name) {
				return cli.Usage("--stop drops all that is observed of the pair: leave out --%s", name)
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
			return api.Delete(ctx, item.Ref, item.Revision)
		}
		return api.Put(ctx, item.Ref, spec, item.Revision)
	})
}

func observedCommand(a *cli.App) *cobra.Command {
	var source, destination, since string
	c := &cobra.Command{
		Use: "observed", Short: "list the calls that observed intentions and namespaces would change", Args: cli.Exactly(0, "no arguments; use --src and --dst"),
		Long: `observed lists the calls of the last 24 hours that would have been decided the
other way if all observed intentions were enforced, and those that passed only
because their namespace is observed. It needs the permission service:tap.`,
		Example: "  meshctl intention observed --dst api --since 1h",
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
				a.Note("not asked, so calls may be missing: %s", host)
			}
			for _, text := range list.Inexact {
				a.Note("not exact: %s", text)
			}
			if list.Outdated > 0 {
				a.Note("%d calls are left out: their intentions have changed since", list.Outdated)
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
	c.Flags().StringVar(&source, "src", "", "only calls of this source")
	c.Flags().StringVar(&destination, "dst", "", "only calls to this destination")
	c.Flags().StringVar(&since, "since", "", "nothing older: a duration such as 10m, or a time such as 2026-03-01T09:00:00Z")
	return c
}

func enforceCommand(a *cli.App) *cobra.Command {
	var req client.EnforceRequest
	var all string
	var w waiter
	c := &cobra.Command{
		Use: "enforce [SRC DST]", Short: "put what is observed in force",
		Example: "  meshctl intention enforce web api --wait\n  meshctl intention enforce --all 'shop/*'",
		Args: func(cmd *cobra.Command, args []string) error {
			if all != "" {
				return cli.Exactly(0, "no arguments beside --all DST")(cmd, args)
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
			trial := req
			trial.DryRun = true
			planned, err := api.Enforce(ctx, trial) // it tells whose proxies to wait for
			if err != nil {
				return err
			}
			if len(planned.Changes) == 0 {
				a.Note("no intention to %s is observed", req.Destination)
			}
			return w.change(ctx, a, api, changedServices(planned.Changes), func() (client.Result, error) { return api.Enforce(ctx, req) })
		}),
	}
	c.Flags().StringVar(&all, "all", "", "enforce at once all that is observed of `DST`: SERVICE, NAMESPACE/* or *")
	c.Flags().BoolVar(&req.Alone, "alone", false, "enforce it even if other intentions about the same calls stay observed")
	c.Flags().BoolVar(&req.DryRun, "dry-run", false, "only say which intentions would be enforced")
	w.flags(c)
	return c
}
