package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// A waiter implements --wait: it waits until the proxies affected by a change have applied it.
type waiter struct {
	on    bool
	limit time.Duration
}

func (w *waiter) flags(c *cobra.Command) {
	c.Flags().BoolVar(&w.on, "wait", false, "wait until all affected proxies have applied the change, even if the resource is unchanged")
	c.Flags().DurationVar(&w.limit, "timeout", cli.DefaultWait, "maximum time for --wait; exit with code 8 if it expires")
}

// A baseline records the state before a change, so that --wait can report the difference.
type baseline struct {
	services []catalog.Name
	// callers selects the proxies of the services' callers.
	callers bool
	// quiet suppresses the note that there are no callers. A gateway's callers are outside the mesh.
	quiet  bool
	closed uint64
	time   time.Time
}

// before records the number of closed connections before the change.
func (w *waiter) before(ctx context.Context, api *client.Client, services []catalog.Name) baseline {
	s := baseline{services: services, time: time.Now()}
	if !w.on || len(services) == 0 {
		return s
	}
	if r, err := api.WaitRollout(ctx, catalog.Position{}, services, 0); err == nil {
		s.closed = r.Closed
	}
	return s
}

// change performs a write and prints the result. With --wait, it then waits until the services' proxies have applied it.
func (w *waiter) change(ctx context.Context, a *cli.App, api *client.Client, services []catalog.Name, write func() (client.Result, error)) error {
	before := w.before(ctx, api, services)
	result, err := write()
	if err != nil {
		return err
	}
	if err := showResult(a, result); err != nil || result.DryRun {
		return err
	}
	if err := w.after(ctx, a, api, result, before); err != nil {
		return err
	}
	return w.confirmListeners(ctx, a, api, result.Changes)
}

// unchanged reports that a resource is already in the requested state. --wait still waits, because the command may be a retry
// after a timeout. Writing the stored spec again changes nothing, and returns the position to wait for.
func (w *waiter) unchanged(ctx context.Context, a *cli.App, api *client.Client, services []catalog.Name, item client.Item) error {
	if !w.on && !a.DryRun {
		return showResult(a, client.Result{Changes: []client.Change{{
			Kind: item.Kind, Name: item.Name, Change: client.ChangeUnchanged, Revision: item.Revision, Before: item.Spec, After: item.Spec,
		}}})
	}
	return w.change(ctx, a, api, services, func() (client.Result, error) { return put(ctx, a, api, item.Ref, item.Spec, item.Revision) })
}

// after waits for the proxies that a result affects. For a route or service policy, these are the proxies of the service and its callers.
func (w *waiter) after(ctx context.Context, a *cli.App, api *client.Client, result client.Result, before baseline) error {
	if err := w.afterIndirect(ctx, a, api, result, before.time); err != nil {
		return err
	}
	routed := routedServices(result.Changes)
	if err := w.wait(ctx, a, api, result.Position, before); err != nil || len(routed) == 0 {
		return err
	}
	quiet := slices.ContainsFunc(result.Changes, func(c client.Change) bool { return c.Kind == client.KindGateway })
	return w.wait(ctx, a, api, result.Position, baseline{services: routed, callers: true, quiet: quiet, time: before.time})
}

func (w *waiter) wait(ctx context.Context, a *cli.App, api *client.Client, pos catalog.Position, s baseline) error {
	if !w.on || len(s.services) == 0 && !s.callers {
		return nil
	}
	defer a.Progress("Waiting for proxies to apply revision %d", pos.Revision)()
	r := client.Rollout{Done: true} // a node without instances has no callers to wait for
	for end := time.Now().Add(w.limit); len(s.services) > 0; {
		var err error
		ask := api.WaitRollout
		if s.callers {
			ask = api.WaitCallers
		}
		if r, err = ask(ctx, pos, s.services, min(time.Until(end), cli.DefaultWait)); err != nil {
			return err
		}
		if r.Done || len(r.Refused) > 0 || time.Now().After(end) {
			break
		}
	}
	var sides []string
	for _, one := range r.Services {
		sides = append(sides, fmt.Sprintf("%s %d/%d", one.Service, one.Applied, one.Total))
	}
	who := strings.Join(sides, ", ") + " proxies"
	switch {
	case s.callers && len(sides) == 0:
		who = "no callers"
	case s.callers:
		who = "callers " + who
	}
	line := fmt.Sprintf("revision %d: %s, %.1f s", pos.Revision, who, time.Since(s.time).Seconds())
	if r.Closed > s.closed && !s.callers {
		line += fmt.Sprintf(", %d connections closed", r.Closed-s.closed)
	}
	if !s.quiet || !s.callers || len(sides) > 0 {
		a.Note("%s", line)
	}
	a.Warn(r.Warnings)
	switch {
	case len(r.Refused) > 0:
		return cli.Fail(cli.ExitError, "a proxy rejected the new configuration: %s", strings.Join(r.Refused, "; "))
	case len(r.Unasked) > 0:
		return cli.Fail(cli.ExitUnknown, "cannot query server %s for the status of its proxies; the change is stored, and they will apply it",
			strings.Join(r.Unasked, ", "))
	case len(r.Mismatched) > 0:
		return cli.Fail(cli.ExitUnknown, "the change is stored but not enforced: a proxy is out of sync with the servers (%s)\n  → meshctl check",
			strings.Join(r.Mismatched, "; "))
	case !r.Done:
		return cli.Fail(cli.ExitUnknown, "not all proxies applied the change within %s; it is stored, and they will apply it when they reconnect", w.limit)
	}
	return nil
}

// showResult prints the effect, the warnings and the changes of a write.
func showResult(a *cli.App, r client.Result) error {
	showEffect(a, r)
	return showChanges(a, r)
}

func showChanges(a *cli.App, r client.Result) error {
	a.Warn(r.Warnings)
	t := cli.Table{Columns: []string{"KIND", "NAME", "CHANGE"}}
	var text strings.Builder
	for _, c := range r.Changes {
		t.Add(string(c.Kind)+"/"+c.Name, string(c.Kind), c.Name, c.Change)
		note := ""
		if r.DryRun {
			note = " (dry run)"
		}
		terminal.Fprintf(&text, "%s %s: %s%s\n", c.Kind, c.Name, a.PaintState(c.Change), note)
	}
	if r.DryRun && len(r.Changes) == 0 {
		text.WriteString("No changes (dry run)\n")
	}
	return a.ShowText(text.String(), t, r)
}

// servicesOf returns the services whose proxies a resource affects.
func servicesOf(v any) []catalog.Name {
	switch r := v.(type) {
	case intentions.Intention:
		if key, err := r.Key(); err == nil {
			return keyServices(key)
		}
	case interface{ Ref() catalog.Name }:
		return []catalog.Name{r.Ref()}
	}
	return nil
}

// keyServices returns an intention's source and destination, omitting any that isn't a single service in this mesh.
func keyServices(k intentions.Key) []catalog.Name {
	var names []catalog.Name
	if k.Destination != "*" {
		names = append(names, catalog.Name{Namespace: k.DestinationNamespace, Name: k.Destination})
	}
	if k.Source != "*" && k.SourceTrustDomain == "" && k.Label() == "" {
		names = append(names, catalog.Name{Namespace: k.SourceNamespace, Name: k.Source})
	}
	return names
}

// changedServices returns the services affected by changes to intentions, routes and service policies.
func changedServices(changes []client.Change) []catalog.Name {
	names := routedServices(changes)
	for _, c := range changes {
		var i intentions.Intention
		spec := c.After
		if spec == nil {
			spec = c.Before
		}
		if json.Unmarshal(spec, &i) == nil {
			names = addNames(names, servicesOf(i))
		}
	}
	return names
}

// addNames appends the names in more that aren't already in names.
func addNames(names, more []catalog.Name) []catalog.Name {
	for _, n := range more {
		if !slices.Contains(names, n) {
			names = append(names, n)
		}
	}
	return names
}
