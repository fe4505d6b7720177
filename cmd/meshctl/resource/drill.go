package resource

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// reportTimeout is how long to wait for a drill's report after the drill ends.
const reportTimeout = time.Minute

// DrillCommand returns the drill command.
func DrillCommand(a *cli.App) *cobra.Command {
	c, start := startDrillCommand(a, "drill"), startDrillCommand(a, "start")
	start.Short = "Start a fault drill"
	start.Long = `Start a fault drill. This is the same as "meshctl drill SERVICE", but it also works
for a service that has the name of a subcommand, such as "report".`
	start.Example = `  meshctl drill start api --fault "abort 50%" --for 5m`
	return withCommands(a, c, "fault", a.Writes(start), cli.Reads(&cobra.Command{
		Use: "report SERVICE", Short: "Show how the latest fault drill affected callers", Args: cli.Exactly(1, "a service"),
		Long: `Show the requests, errors, and latency that each caller saw during the latest fault
drill, compared with the minute before it and with the previous drill.`,
		Example: `  meshctl drill report api`,
		RunE: onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
			drills, err := getDrills(ctx, api, service, 0)
			if err != nil {
				return err
			}
			return showDrills(a, service, drills)
		}),
	}), a.Writes(&cobra.Command{
		Use: "stop SERVICE", Short: "Stop a fault drill early", Args: cli.Exactly(1, "a service"),
		Example: `  meshctl drill stop api`,
		RunE: onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
			result, err := api.StopDrill(ctx, service)
			if a.DryRun {
				return finishDryRun(a, result, err, cli.Change{Kind: "drill", Change: "stopped"})
			}
			if err != nil {
				return err
			}
			return showResult(a, result)
		}),
	}))
}

func startDrillCommand(a *cli.App, name string) *cobra.Command {
	var drill traffic.Drill
	var fault string
	var length catalog.Duration
	var detach bool
	c := &cobra.Command{
		Use: name + " SERVICE --fault FAULT --for DURATION", Short: "Inject faults into a service and report the impact", Args: cli.Exactly(1, "a service"),
		Long: `Run a fault drill: delay, abort, or reset requests to a service for a limited time.
Faults are injected into individual attempts, so the callers' retries and timeouts
still apply. The command waits for the drill to finish, then reports what the
calling applications saw, compared with the previous drill.

Press Ctrl-C to stop the drill early. Each proxy also stops it on schedule, even
if the servers, the agent, or your terminal are gone.

FAULT has the form "[delay DURATION] [abort [STATUS] | reset] [PERCENT%]". STATUS
is an HTTP or gRPC status and defaults to 503.`,
		Example: `  meshctl drill api --fault "abort 50%" --for 5m --from web
  meshctl drill api --fault "delay 2s 10%" --for 1m --detach`,
	}
	c.RunE = onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) (err error) {
		if drill.Fault, err = traffic.ParseFault(fault); err != nil {
			return cli.Usage("invalid --fault: %v", err)
		}
		if drill.Fault.For = length; length <= 0 {
			return cli.Usage("a fault drill requires a duration, such as --for 5m")
		}
		if c.Flags().Changed("from") && len(drill.From) == 0 {
			return cli.Usage("--from is empty: specify a caller, or omit the flag to affect all callers")
		}
		for i, source := range drill.From {
			drill.From[i] = a.Qualify(strings.TrimSpace(source))
		}
		result, err := api.StartDrill(ctx, service, drill)
		if a.DryRun {
			detail := fmt.Sprintf("Requests from %s would be subjected to the fault %q.", cmp.Or(strings.Join(drill.From, ", "), "all callers"), drill.Fault)
			return finishDryRun(a, result, err, cli.Change{Kind: "drill", Change: "started", Detail: detail})
		}
		if err != nil {
			return err
		}
		if detach {
			return showResult(a, result)
		}
		a.Warn(result.Warnings)
		return followDrill(ctx, a, api, service, length.Std())
	})
	c.Flags().StringVar(&fault, "fault", "", `fault to inject, such as "abort 50%", "abort 429 10%", "reset 5%", or "delay 300ms"`)
	cli.DurationVar(c, &length, "for", "duration of the drill, up to 24h")
	c.Flags().StringSliceVar((*[]string)(&drill.From), "from", nil, "callers to affect, such as web, shop/web, or shop/* (default: all)")
	c.Flags().BoolVar(&detach, "detach", false, `return immediately; view the results later with "meshctl drill report"`)
	return c
}

// getDrills returns the drill with the given number, or the newest if number is 0, followed by the earlier ones.
func getDrills(ctx context.Context, api *client.Client, service catalog.Name, number uint64) ([]traffic.DrillReport, error) {
	all, err := api.Drills(ctx, service)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all.Drills, func(d traffic.DrillReport) bool { return number == 0 || d.Number == number })
	if i < 0 {
		return nil, cli.Fail(cli.ExitNotFound, "no drill report found for %s", service.Short())
	}
	return all.Drills[i:], nil
}

func followDrill(ctx context.Context, a *cli.App, api *client.Client, service catalog.Name, length time.Duration) error {
	var drills []traffic.DrillReport
	var number uint64
	defer a.Progress("Running the fault drill against %s", service.Short())()
	err := poll(ctx, a, length+reportTimeout, func(ctx context.Context) (over bool, err error) {
		if drills, err = getDrills(ctx, api, service, number); err != nil {
			return false, err
		}
		if number == 0 {
			number = drills[0].Number
			a.Note("drill %d of %s runs until %s; press Ctrl-C to stop it", number, service.Short(), a.Time(drills[0].End))
		}
		return drills[0].Final, nil
	})
	switch {
	case err == nil:
		return showDrills(a, service, drills)
	case errors.Is(err, errWaitTimeout):
		return cli.Fail(cli.ExitUnknown, "the drill has finished, but its report is not ready yet; check later with: %s",
			shell.Command("meshctl drill report %s", service.Short()))
	case ctx.Err() == nil:
		return err
	}
	err = a.Interrupts.Protect(func() error {
		_, err := api.StopDrill(context.WithoutCancel(ctx), service)
		return err
	})
	if err != nil {
		return fmt.Errorf("cannot stop the drill, so it will run until its scheduled end: %w", err)
	}
	a.Note("drill stopped; view the report with: %s", shell.Command("meshctl drill report %s", service.Short()))
	return cli.Fail(cli.ExitInterrupted, "interrupted")
}

// showDrills compares the first drill in all with the minute before it, and with the second drill.
func showDrills(a *cli.App, service catalog.Name, all []traffic.DrillReport) error {
	var text strings.Builder
	t := cli.Table{Columns: []string{"CALLER", "WHEN", "REQUESTS", "ERRORS", "P50", "P99", "INJECTED", "RETRIES"}}
	for i, d := range all[:min(len(all), 2)] {
		how := "finished"
		if !d.Final {
			how = "in progress"
		} else if d.Stopped {
			how = "stopped"
		}
		terminal.Fprintf(&text, "drill %d of %s: %s from %s for %s, %s by %s (%s)\n", d.Number, service.Short(), d.Fault, cmp.Or(strings.Join(d.From, ","), "all callers"),
			catalog.Duration(d.End.Sub(d.Begun).Round(time.Second)), a.Time(d.Begun), d.By, how)
		for _, c := range d.Callers {
			source := strings.TrimPrefix(c.Source, catalog.DefaultNamespace+"/")
			if i == 0 {
				t.Add(source, slices.Concat([]string{source, "before"}, figureCells(c.Before), []string{"", ""})...)
			}
			t.Rows = append(t.Rows, slices.Concat([]string{source, fmt.Sprintf("drill %d", d.Number)}, figureCells(c.Figures), []string{fmt.Sprint(c.Injected), fmt.Sprint(c.Retries)}))
		}
	}
	slices.SortStableFunc(t.Rows, func(x, y []string) int { return cmp.Compare(x[0], y[0]) })
	if err := a.WriteTable(&text, t); err != nil {
		return err
	}
	for _, missing := range all[0].Missing {
		a.Warn([]string{"the report may be inaccurate: " + missing})
	}
	if all[0].Final && !slices.ContainsFunc(all[0].Callers, func(c traffic.Felt) bool { return c.Injected > 0 }) {
		a.Warn([]string{"the fault was not injected into any recorded request, so this drill is inconclusive"})
	}
	return a.ShowText(text.String(), t, client.Drills{Drills: all})
}
