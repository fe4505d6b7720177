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

// reportPatience is how long after the end of a drill its report is waited for.
const reportPatience = time.Minute

// DrillCommand returns the command drill.
func DrillCommand(a *cli.App) *cobra.Command {
	c, start := startDrillCommand(a, "drill"), startDrillCommand(a, "start")
	start.Short, start.Long, start.Example = "begin a drill, also of a service that is named like a command", "", ""
	return withCommands(c, "fault", start, &cobra.Command{
		Use: "report SERVICE", Short: "show what callers felt of the newest drill, beside the one before", Args: cli.Exactly(1, "a service"),
		RunE: onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
			drills, err := getDrills(ctx, api, service, 0)
			if err != nil {
				return err
			}
			return showDrills(a, service, drills)
		}),
	}, &cobra.Command{
		Use: "stop SERVICE", Short: "end a drill before its time", Args: cli.Exactly(1, "a service"),
		RunE: onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) error {
			result, err := api.StopDrill(ctx, service)
			if err != nil {
				return err
			}
			return showResult(a, result)
		}),
	})
}

func startDrillCommand(a *cli.App, name string) *cobra.Command {
	var drill traffic.Drill
	var fault string
	var length catalog.Duration
	var detach bool
	c := &cobra.Command{
		Use: name + " SERVICE --fault FAULT --for DURATION", Short: "inject a fault for some time, and report what callers felt", Args: cli.Exactly(1, "a service"),
		Long: `drill makes tries to a service slow or fail, below the callers' retries and timeouts.
It waits for the end, and shows what the callers' applications got, beside the last
drill. Ctrl-C stops the drill. Each proxy ends it by its own clock, also without
servers, agent or terminal.

A fault is "[delay DURATION] [abort [STATUS] | reset] [PERCENT%]". The status is one
of HTTP or gRPC, by default 503.`,
		Example: `  meshctl drill api --fault "abort 50%" --for 5m --from web
  meshctl drill api --fault "delay 2s 10%" --for 1m --detach`,
	}
	c.RunE = onService(a, func(ctx context.Context, api *client.Client, service catalog.Name) (err error) {
		if drill.Fault, err = traffic.ParseFault(fault); err != nil {
			return cli.Usage("--fault: %v", err)
		}
		if drill.Fault.For = length; length <= 0 {
			return cli.Usage("every drill has an end: write how long it lasts, as in --for 5m")
		}
		if c.Flags().Changed("from") && len(drill.From) == 0 {
			return cli.Usage("--from is empty: name a caller, or leave it out for all")
		}
		for i, source := range drill.From {
			drill.From[i] = a.Qualify(strings.TrimSpace(source))
		}
		result, err := api.StartDrill(ctx, service, drill)
		if err != nil {
			return err
		}
		if detach {
			return showResult(a, result)
		}
		a.Warn(result.Warnings)
		return followDrill(ctx, a, api, service, length.Std())
	})
	c.Flags().StringVar(&fault, "fault", "", `such as "abort 50%", "abort 429 10%", "reset 5%" or "delay 300ms"`)
	cli.DurationVar(c, &length, "for", "how long it lasts, at most 24h")
	c.Flags().StringSliceVar((*[]string)(&drill.From), "from", nil, "the callers that meet it: web, shop/web or shop/* (default: all)")
	c.Flags().BoolVar(&detach, "detach", false, "don't wait for the end; see meshctl drill report")
	return c
}

// getDrills returns a drill, with 0 the newest, and those before it.
func getDrills(ctx context.Context, api *client.Client, service catalog.Name, number uint64) ([]traffic.DrillReport, error) {
	all, err := api.Drills(ctx, service)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(all.Drills, func(d traffic.DrillReport) bool { return number == 0 || d.Number == number })
	if i < 0 {
		return nil, cli.Fail(cli.ExitNotFound, "there is no report of a drill of %s", service.Short())
	}
	return all.Drills[i:], nil
}

func followDrill(ctx context.Context, a *cli.App, api *client.Client, service catalog.Name, length time.Duration) error {
	var drills []traffic.DrillReport
	var number uint64
	err := poll(ctx, a, length+reportPatience, func(ctx context.Context) (over bool, err error) {
		if drills, err = getDrills(ctx, api, service, number); err != nil {
			return false, err
		}
		if number == 0 {
			number = drills[0].Number
			a.Note("drill %d of %s runs until %s; Ctrl-C stops it", number, service.Short(), a.Time(drills[0].End))
		}
		return drills[0].Final, nil
	})
	switch {
	case err == nil:
		return showDrills(a, service, drills)
	case errors.Is(err, errWaited):
		return cli.Fail(cli.ExitUnknown, "the drill is over, but the servers have no report yet: %s",
			shell.Command("meshctl drill report %s", service.Short()))
	case ctx.Err() == nil:
		return err
	}
	err = a.Interrupts.Protect(func() error {
		_, err := api.StopDrill(context.WithoutCancel(ctx), service)
		return err
	})
	if err != nil {
		return fmt.Errorf("the drill could not be stopped, and ends at its time: %w", err)
	}
	return cli.Fail(cli.ExitInterrupted, "the drill is stopped: %s", shell.Command("meshctl drill report %s", service.Short()))
}

// showDrills shows the first drill beside the minute before it, and beside the second.
func showDrills(a *cli.App, service catalog.Name, all []traffic.DrillReport) error {
	var text strings.Builder
	t := cli.Table{Columns: []string{"CALLER", "WHEN", "REQUESTS", "ERRORS", "P50", "P99", "INJECTED", "RETRIES"}}
	for i, d := range all[:min(len(all), 2)] {
		how := "over"
		if !d.Final {
			how = "figures so far"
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
		a.Warn([]string{"the report is not exact: " + missing})
	}
	if all[0].Final && !slices.ContainsFunc(all[0].Callers, func(c traffic.Felt) bool { return c.Injected > 0 }) {
		a.Warn([]string{"no request that was counted met the fault, so this drill has shown nothing"})
	}
	return a.ShowText(text.String(), t, client.Drills{Drills: all})
}
