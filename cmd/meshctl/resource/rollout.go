package resource

import (
	"context"
	"encoding/json"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

// RolloutCommand returns the command rollout.
func RolloutCommand(a *cli.App) *cobra.Command {
	c, start := startRolloutCommand(a, "rollout"), startRolloutCommand(a, "start")
	start.Short, start.Long, start.Example = "begin a rollout, also of a service that is named like a command", "", ""
	return withCommands(c, "to", start, rolloutStatusCommand(a), rolloutHistoryCommand(a),
		steerCommand(a, client.RolloutPause, "keep the share as it is; the guards still return it"),
		steerCommand(a, client.RolloutResume, "go on after a pause, or begin a returned rollout again"),
		steerCommand(a, client.RolloutPromote, "take the next step now, whatever holds it"),
		steerCommand(a, client.RolloutUndo, "give all traffic back to the old version"))
}

// withCommands adds subcommands to a command that takes one service and needs a flag.
// Without that flag, two words are a mistyped subcommand.
func withCommands(c *cobra.Command, flag string, sub ...*cobra.Command) *cobra.Command {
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
	return c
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

// rolloutFlags are a spec as it is typed.
type rolloutFlags struct {
	traffic.Rollout
	to, from, sticky string
	steps            []string
	dryRun           bool
	follower
}

func startRolloutCommand(a *cli.App, name string) *cobra.Command {
	var f rolloutFlags
	c := &cobra.Command{
		Use: name + " SERVICE --to KEY=VALUE", Short: "move traffic to a new version in steps, and back if it is bad", Args: cli.Exactly(1, "a service"),
		Long: `rollout gives the instances with some meta values a growing share of a service's
traffic. The servers run it, so you can close the terminal. If the new version breaks
a guard and is worse than the old one, or has no instance, all traffic returns.

The service needs no route and no subsets. Repeating the command changes nothing,
unless the rollout has returned: then it begins again.

With --wait, the exit code is 0 when it is done, 3 if it has returned, 7 if another
rollout has replaced it, and 8 after --timeout.`,
		Example: `  meshctl rollout api --to version=v2 --steps 1,5,25,100 --every 10m --guard "errors<1%,p99<300ms"
  meshctl rollout status api --wait`,
	}
	c.RunE = onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
		if err := cli.NotEmpty(c, "steps", "every", "guard", "min-requests", "ready-within", "from"); err != nil {
			return err
		}
		if err := f.read(ctx, api, service); err != nil {
			return err
		}
		return f.start(ctx, a, api, service)
	})
	flags := c.Flags()
	flags.StringVar(&f.to, "to", "", "the new version: meta values such as version=v2, or the name of a subset")
	flags.StringVar(&f.from, "from", "", "the old version, likewise (default: what has the traffic now)")
	flags.StringSliceVar(&f.steps, "steps", nil, "the new version's shares in percent (default 1,5,25,100)")
	cli.DurationVar(c, &f.Every, "every", "how long each step is watched (default 10m)")
	flags.StringSliceVar(&f.Guards, "guard", nil, `bounds such as "errors<1%,p99<300ms,p50<old*1.5" (default "errors<1%")`)
	flags.IntVar(&f.MinRequests, "min-requests", 0, "how many requests the new version needs in each step (default 50)")
	cli.DurationVar(c, &f.ReadyWithin, "ready-within", "how long to wait for its first healthy instance (default 10s)")
	flags.StringVar(&f.sticky, "sticky", "", "keep users on one version: header=NAME, cookie=NAME, jwt_claim=NAME or source")
	flags.StringSliceVar(&f.Except, "except", nil, "names of the route's rules to leave alone")
	flags.BoolVar(&f.dryRun, "dry-run", false, "check it, write nothing")
	f.flags(c)
	return c
}

// read completes the spec.
func (f *rolloutFlags) read(ctx context.Context, api *client.Client, service catalog.Name) (err error) {
	if f.to == "" {
		return cli.Usage("to which version? Write --to version=v2, or see %s",
			shell.Command("meshctl rollout status %s", service.Short()))
	}
	if f.Name = service.Name; service.Namespace != catalog.DefaultNamespace {
		f.Namespace = service.Namespace
	}
	for _, text := range f.steps {
		step, err := strconv.ParseFloat(strings.Trim(text, " %"), 64)
		if err != nil {
			return cli.Usage("--steps: %q is no number; write percentages such as 1,5,25,100", text)
		}
		f.Steps = append(f.Steps, step)
	}
	for i, text := range f.Guards {
		f.Guards[i] = strings.TrimSpace(text)
	}
	kind, name, _ := strings.Cut(f.sticky, "=")
	f.Sticky = map[string]traffic.Key{"header": {Header: name}, "cookie": {Cookie: name}, "jwt_claim": {JWTClaim: name}, "source": {Source: name == ""}}[kind]
	if f.sticky != "" && f.Sticky == (traffic.Key{}) {
		return cli.Usage("--sticky %q: write header=NAME, cookie=NAME, jwt_claim=NAME or source", f.sticky)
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

// readVersion reads meta values. One word is a subset or, if there is none, the value of "version".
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
		text = "version=" + text
	}
	v := traffic.Version{}
	for pair := range strings.FieldsFuncSeq(text, func(r rune) bool { return r == ',' }) {
		key, value, ok := strings.Cut(pair, "=")
		if key = strings.TrimSpace(key); !ok || v[key] != "" {
			return nil, cli.Usage("%s %q: write each key once with its value, as in version=v2", flag, text)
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
	result, err := api.Apply(ctx, client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindRollout, Spec: spec}}, DryRun: f.dryRun})
	if err != nil {
		return err
	}
	again := before.State == traffic.Returned && before.To.Equal(f.To)
	result.Warnings = slices.DeleteFunc(result.Warnings, func(w string) bool { return again && strings.Contains(w, "meshctl rollout resume") })
	if f.dryRun {
		return showResult(a, result)
	}
	if a.Warn(result.Warnings); again {
		if _, err := api.Steer(ctx, service, client.RolloutResume, client.SteerRequest{}); err != nil {
			return err
		}
	}
	return f.status(ctx, a, api, service, f.To)
}

func steerCommand(a *cli.App, action client.RolloutAction, short string) *cobra.Command {
	var req client.SteerRequest
	var w waiter
	c := &cobra.Command{
		Use: string(action) + " SERVICE", Short: short, Args: cli.Exactly(1, "a service"),
		RunE: onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
			if action == client.RolloutPromote && !req.Full {
				r, err := getRollout(ctx, api, service)
				if err != nil {
					return err
				}
				req.At = &r.Percent
			}
			before := w.before(ctx, api, nil)
			result, err := api.Steer(ctx, service, action, req)
			if err != nil {
				return err
			}
			r, err := getRollout(ctx, api, service)
			if err != nil {
				return err
			}
			if err := r.show(a); err != nil {
				return err
			}
			return w.after(ctx, a, api, result, before)
		}),
	}
	c.Flags().StringVar(&req.Reason, "reason", "", "a text for the history")
	if action == client.RolloutPromote {
		c.Flags().BoolVar(&req.Full, "full", false, "skip all steps that are left, and their guards")
	}
	w.flags(c)
	return c
}
