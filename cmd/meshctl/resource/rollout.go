package resource

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

// RolloutCommand returns the rollout command.
func RolloutCommand(a *cli.App) *cobra.Command {
	c, start := startRolloutCommand(a, "rollout"), startRolloutCommand(a, "start")
	start.Short = "Start a canary release"
	start.Long = `Start a canary release. This is the same as "meshctl rollout SERVICE", but it also
works for a service that has the name of a subcommand, such as "status".`
	start.Example = "  meshctl rollout start api --to version=v2 --wait"
	return withCommands(a, c, "to", a.Writes(start), rolloutStatusCommand(a), rolloutHistoryCommand(a),
		steerCommand(a, client.RolloutPause, &cobra.Command{
			Use: "pause SERVICE", Short: "Pause a rollout at its current traffic split",
			Long:    "Pause a rollout at its current traffic split. Its guards stay active and can still\ntrigger an automatic rollback.",
			Example: "  meshctl rollout pause api --reason OPS-77",
		}),
		steerCommand(a, client.RolloutResume, &cobra.Command{
			Use: "resume SERVICE", Short: "Resume a paused rollout, or restart one that was rolled back",
			Example: "  meshctl rollout resume api",
		}),
		steerCommand(a, client.RolloutPromote, &cobra.Command{
			Use: "promote SERVICE", Short: "Advance a rollout to its next step",
			Long:    "Advance a rollout to its next step immediately, even if it is paused or on hold. The\nnew version must have a healthy instance.",
			Example: "  meshctl rollout promote api --to version=v2\n  meshctl rollout promote api --full --wait",
		}),
		steerCommand(a, client.RolloutUndo, &cobra.Command{
			Use: "rollback SERVICE", Aliases: []string{"undo"}, Short: "Roll back to the old version",
			Long:    "Send all traffic back to the old version. If the rollout has already completed, the\nold version must still have a healthy instance.",
			Example: `  meshctl rollout rollback api --reason "checkout errors" --wait`,
		}))
}

// withCommands adds subcommands to a command that takes one service and requires a flag. If the flag is missing, two arguments
// are treated as a mistyped subcommand.
func withCommands(a *cli.App, c *cobra.Command, flag string, sub ...*cobra.Command) *cobra.Command {
	check, own := c.Args, c.RunE
	group := cli.Group(c, sub...).RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if len(args) != 1 && !c.Flags().Changed(flag) {
			return group(c, args)
		}
		if err := check(c, args); err != nil {
			return err
		}
		return own(c, args)
	}
	return a.Writes(c)
}

// onService returns the body of a command whose argument is a service.
func onService(a *cli.App, body func(context.Context, *client.Client, catalog.Name) error) func(*cobra.Command, []string) error {
	return a.Query(func(ctx context.Context, api *client.Client, args []string) error {
		service, err := a.Name(args[0])
		if err != nil {
			return err
		}
		return body(ctx, api, service)
	})
}

// rolloutFlags holds the flags that describe a rollout.
type rolloutFlags struct {
	traffic.Rollout
	to, from, sticky string
	steps            []string
	follower
}

func startRolloutCommand(a *cli.App, name string) *cobra.Command {
	var f rolloutFlags
	c := &cobra.Command{
		Use: name + " SERVICE --to KEY=VALUE", Short: "Run a canary release with automatic rollback", Args: cli.Exactly(1, "a service"),
		Long: `Start a canary release: shift a service's traffic in steps to the instances of a
new version. If the new version violates a guard and performs worse than the old
one, or has no instances, the rollout rolls back automatically (state "returned").
The servers run the rollout, so you can close your terminal. Start it before you
deploy the new version, so that the version gets only its share of the traffic.

A version is a list of instance metadata, KEY=VALUE[,KEY=VALUE...]. A single word
is the name of a subset or, if no such subset exists, the value of the "version"
key. The service does not need a route or subsets.

Running the same command again changes nothing, unless the rollout was rolled
back, in which case it restarts.

With --wait, the command keeps waiting through server outages. The exit code is 0
if the rollout completes, 3 if it rolls back, 7 if another rollout replaces it, and
8 if --timeout expires.`,
		Example: `  meshctl rollout api --to version=v2 --steps 1,5,25,100 --every 10m --guard "errors<1%,p99<300ms"
  meshctl rollout status api --wait
  meshctl rollout rollback api`,
	}
	c.RunE = onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
		if c.Flags().Changed("min-requests") && f.MinRequests == 0 {
			return cli.Usage("--min-requests is 0: specify a value, or omit the flag to use the default")
		}
		if err := f.read(ctx, api, service); err != nil {
			return err
		}
		return f.start(ctx, a, api, service)
	})
	flags := c.Flags()
	flags.StringVar(&f.to, "to", "", "new version: instance metadata such as version=v2, or a subset name")
	flags.StringVar(&f.from, "from", "", "old version, in the same form as --to (default: the instances that receive traffic now)")
	flags.StringSliceVar(&f.steps, "steps", nil, "percentage of traffic for the new version at each step (default 1,5,25,100)")
	cli.DurationVar(c, &f.Every, "every", "how long to evaluate each step (default 10m)")
	flags.StringSliceVar(&f.Guards, "guard", nil, `conditions that the new version must meet, such as "errors<1%,p99<300ms,p50<old*1.5" (default "errors<1%")`)
	flags.BoolVar(&f.AllowTCP, "allow-tcp", false, "accept that guards see only failed connections, not failed requests, for TCP and UDP traffic")
	flags.IntVar(&f.MinRequests, "min-requests", 0, "minimum number of requests to the new version in each step (default 50)")
	cli.DurationVar(c, &f.ReadyWithin, "ready-within", "how long to wait for the new version's first healthy instance (default 15m)")
	flags.StringVar(&f.sticky, "sticky", "", "pin each user to one version by header=NAME, cookie=NAME, jwt_claim=NAME, query=NAME, path, or source")
	flags.StringSliceVar(&f.Except, "except", nil, "names of route rules to exclude from the rollout")
	f.flags(c)
	return c
}

// read fills in the rollout spec from the flags.
func (f *rolloutFlags) read(ctx context.Context, api *client.Client, service catalog.Name) (err error) {
	if f.to == "" {
		return cli.Usage("missing --to: specify the new version, such as --to version=v2, or check an existing rollout with %s",
			shell.Command("meshctl rollout status %s", service.Short()))
	}
	if f.Name = service.Name; service.Namespace != catalog.DefaultNamespace {
		f.Namespace = service.Namespace
	}
	for _, text := range f.steps {
		step, err := strconv.ParseFloat(strings.Trim(text, " %"), 64)
		if err != nil {
			return cli.Usage("invalid --steps value %q: expected percentages, such as 1,5,25,100", text)
		}
		f.Steps = append(f.Steps, step)
	}
	for i, text := range f.Guards {
		f.Guards[i] = strings.TrimSpace(text)
	}
	kind, name, _ := strings.Cut(f.sticky, "=")
	f.Sticky = map[string]traffic.Key{
		"header": {Header: name}, "cookie": {Cookie: name}, "jwt_claim": {JWTClaim: name}, "source": {Source: name == ""},
		"query": {Query: name}, "path": {Path: name == ""},
	}[kind]
	if f.sticky != "" && f.Sticky == (traffic.Key{}) {
		return cli.Usage("invalid --sticky %q: must be header=NAME, cookie=NAME, jwt_claim=NAME, query=NAME, path, or source", f.sticky)
	}
	if f.To, err = readVersion(ctx, api, service, "--to", f.to); err != nil {
		return err
	}
	if f.From, err = readVersion(ctx, api, service, "--from", f.from); err != nil {
		return err
	}
	if err := f.Validate(); err != nil {
		return cli.Usage("%v", err)
	}
	return nil
}

// readVersion parses a version as metadata values. A single word names a subset or, if there is no such subset, the value of "version".
func readVersion(ctx context.Context, api *client.Client, service catalog.Name, flag, text string) (traffic.Version, error) {
	if text != "" && !strings.ContainsAny(text, "=,") {
		var policy traffic.ServicePolicy
		item, err := api.Get(ctx, refIn(client.KindServicePolicy, service))
		if err != nil && client.CodeOf(err) != client.CodeNotFound {
			return nil, err
		}
		if cli.Decode(item, &policy, nil) == nil && policy.Subsets[text] != nil {
			return policy.Subsets[text], nil
		}
		for _, rule := range policy.SubsetRules {
			if rule.Name == text {
				return nil, cli.Usage("invalid %s %q: it names a subset rule, but a version consists of metadata: "+
					"expected KEY=VALUE pairs", flag, text)
			}
		}
		text = "version=" + text
	}
	v := traffic.Version{}
	for pair := range strings.FieldsFuncSeq(text, func(r rune) bool { return r == ',' }) {
		key, value, ok := strings.Cut(pair, "=")
		if key = strings.TrimSpace(key); !ok || v[key] != "" {
			return nil, cli.Usage("invalid %s %q: expected KEY=VALUE pairs with unique keys, such as version=v2", flag, text)
		}
		v[key] = strings.TrimSpace(value)
	}
	return v, nil
}

func refIn(kind client.Kind, service catalog.Name) client.Ref {
	return client.Ref{Kind: kind, Parts: []string{service.Namespace, service.Name}}
}

func (f *rolloutFlags) start(ctx context.Context, a *cli.App, api *client.Client, service catalog.Name) error {
	if _, err := api.Get(ctx, refIn(client.KindService, service)); err != nil {
		return err
	}
	before, err := getRollout(ctx, api, service)
	if err != nil && client.CodeOf(err) != client.CodeNotFound {
		return err
	}
	spec, err := json.Marshal(f.Rollout)
	if err != nil {
		return err
	}
	result, err := sendApply(ctx, a, api, client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindRollout, Spec: spec}}, DryRun: a.DryRun})
	if err != nil {
		return err
	}
	restart := client.SteerRequest{Revision: before.item.Revision, State: traffic.Returned}
	if len(result.Changes) > 0 && !a.DryRun {
		restart.Revision = result.Changes[0].Revision
	}
	again := before.State == traffic.Returned && before.To.Equal(f.To)
	result.Warnings = slices.DeleteFunc(result.Warnings, func(warning string) bool {
		return again && result.WarningCodes[warning] == causes.WarningRolledBack
	})
	maps.DeleteFunc(result.WarningCodes, func(warning, _ string) bool { return !slices.Contains(result.Warnings, warning) })
	if a.DryRun {
		if again {
			// The servers have reviewed a changed spec. With an unchanged one, only the restart can be rejected.
			if slices.ContainsFunc(result.Changes, func(c client.Change) bool { return c.Change == client.ChangeUnchanged }) {
				if _, err := api.Steer(ctx, service, client.RolloutResume, restart); err != nil {
					return err
				}
			}

			a.Note("the rollout was rolled back, so this command would restart it")
			for i := range result.Changes {
				result.Changes[i].Change = client.ChangeUpdated
			}
		}
		return showResult(a, result)
	}
	showEffect(a, result)
	if a.Warn(result.Warnings); again {
		if _, err := api.Steer(ctx, service, client.RolloutResume, restart); err != nil {
			return err
		}
	}
	return f.status(ctx, a, api, service, f.To)
}

// steerCommand makes c a command that applies an action to a rollout.
func steerCommand(a *cli.App, action client.RolloutAction, c *cobra.Command) *cobra.Command {
	var req client.SteerRequest
	var w waiter
	var to string
	c.Args = cli.Exactly(1, "a service")
	c.RunE = onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
		seen, err := expectRollout(ctx, api, service, to)
		if err != nil {
			return err
		}
		req.Revision = seen.item.Revision
		if action == client.RolloutResume {
			req.State = seen.State
		}
		if action == client.RolloutPromote && !req.Full {
			req.At = &seen.Percent
		}
		if a.DryRun {
			return previewSteer(ctx, a, api, service, action, req)
		}
		before := w.before(ctx, api, nil)
		result, err := api.Steer(ctx, service, action, req)
		if err != nil {
			return err
		}
		showEffect(a, result)
		a.Warn(result.Warnings)
		r, err := getRollout(ctx, api, service)
		if err != nil {
			return err
		}
		if err := r.show(a); err != nil {
			return err
		}
		return w.after(ctx, a, api, result, before)
	})
	c.Flags().StringVar(&req.Reason, "reason", "", "reason to record in the rollout history")
	c.Flags().StringVar(&to, "to", "", "the rollout's new version, such as version=v2; exit with code 7 if another rollout has replaced it")
	if action == client.RolloutPromote {
		c.Flags().BoolVar(&req.Full, "full", false, "skip all remaining steps and their guards")
	}
	w.flags(c)
	return a.Writes(c)
}

// expectRollout returns a service's rollout. Unless to is empty, the rollout must be to that version.
func expectRollout(ctx context.Context, api *client.Client, service catalog.Name, to string) (rolloutItem, error) {
	r, err := getRollout(ctx, api, service)
	if err != nil || to == "" {
		return r, err
	}

	version, err := readVersion(ctx, api, service, "--to", to)
	if err == nil && !version.Equal(r.To) {
		err = cli.Fail(cli.ExitConflict, "the rollout of %s is to %s, not to %s; nothing was changed", service.Short(), r.To, version)
	}

	return r, err
}
