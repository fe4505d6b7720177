package resource

import (
	"context"
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

const (
	// confirmTime is how long a deny waits by default for the hosts that enforce it. It exceeds the heartbeat interval.
	confirmTime = 5 * time.Second
	// maxListed limits the hosts and the exceptions that a deny lists.
	maxListed = 20
)

// A denyCheck stores a deny, and then verifies that it has stopped the calls that it names.
type denyCheck struct {
	app *cli.App
	api *client.Client
	key intentions.Key
	// byRules is set if the deny covers only some HTTP requests.
	byRules bool
	// notes are printed once the output has said that the deny is stored.
	notes []string
	// wait is on only for an explicit --wait. skipWait is set for --wait=false.
	wait     waiter
	skipWait bool
}

func (d denyCheck) run(ctx context.Context, write func() (client.Result, error)) error {
	before := d.wait.before(ctx, d.api, keyServices(d.key))

	result, err := write()
	if err != nil {
		return err
	}
	if err := d.show(result); err != nil || result.DryRun {
		return err
	}

	status, err := d.await(ctx, result.Position)
	switch {
	case client.CodeOf(err) == client.CodeNotFound:
		return d.awaitOnOlderServer(ctx, result, before)
	case err != nil && d.skipWait:
		d.app.Note("warning: the deny is stored, but meshctl cannot check whether other intentions take precedence: %v", err)
		return nil
	case err != nil:
		return cli.Fail(cli.ExitUnknown, "the deny is stored, but meshctl cannot check whether it is enforced: %v", err)
	}

	if status.Done && d.wait.on {
		if err := d.awaitCallers(ctx, result, before); err != nil {
			return err
		}
	} else {
		d.app.Warn(status.Warnings)
	}

	if len(status.Exceptions) > 0 {
		d.listExceptions(status.Exceptions)

		if status.Done && d.wait.on {
			return cli.Fail(cli.ExitDenied, "the deny is stored, but it has not stopped all calls from %s", d.key.SourceString())
		}
	}

	if !status.Done && !d.skipWait {
		return cli.Fail(cli.ExitUnknown, "the deny is stored, but calls may continue, because it is not confirmed by %s\n  → meshctl proxy status",
			abbrev.List(status.Unconfirmed, maxListed))
	}

	return nil
}

// show prints the result before any warning, because that is what an operator in an incident looks for.
func (d denyCheck) show(result client.Result) error {
	warnings := result.Warnings
	if d.app.Human() {
		result.Warnings = nil
	} else {
		warnings = nil // they are part of the document
	}

	err := showChanges(d.app, result)
	for _, note := range d.notes {
		d.app.Note("%s", note)
	}
	showEffect(d.app, result)
	d.app.Warn(warnings)

	return err
}

// await waits until the hosts that enforce the deny have confirmed it, or the time is up.
func (d denyCheck) await(ctx context.Context, pos catalog.Position) (client.Enforcement, error) {
	if d.skipWait {
		return d.api.WaitEnforcement(ctx, d.key, pos, 0)
	}

	defer d.app.Progress("Waiting for the hosts to enforce the deny")()

	for end := time.Now().Add(d.wait.limit); ; {
		status, err := d.api.WaitEnforcement(ctx, d.key, pos, min(time.Until(end), cli.DefaultWait))
		if err != nil || status.Done || time.Now().After(end) {
			return status, err
		}
	}
}

// awaitCallers gives the callers' proxies a moment to apply an enforced deny too. The calls have stopped whether or not they do.
func (d denyCheck) awaitCallers(ctx context.Context, result client.Result, before baseline) error {
	brief := waiter{on: true, limit: min(d.wait.limit, confirmTime)}

	err := brief.after(ctx, d.app, d.api, result, before)
	if cli.ExitCode(err) == cli.ExitUnknown {
		d.app.Note("warning: the deny is enforced, but other proxies have not applied it yet")
		return nil
	}

	return err
}

// awaitOnOlderServer waits for all affected proxies, because a 0.7.0 server can't report which hosts enforce a deny.
//
// Only for 0.7.0: the next release can drop this.
func (d denyCheck) awaitOnOlderServer(ctx context.Context, result client.Result, before baseline) error {
	if d.key.Destination == "*" && d.key.Source != "*" {
		d.app.Note("warning: the deny is stored, but the server is too old to report whether more specific intentions still allow calls")
	}

	all := waiter{on: !d.skipWait, limit: d.wait.limit}
	if !d.wait.on {
		before.closed = ^uint64(0) // there is no baseline, so don't report closed connections
	}

	return all.after(ctx, d.app, d.api, result, before)
}

func (d denyCheck) listExceptions(all []client.Exception) {
	lines := make([]string, len(all))
	for n, e := range all {
		lines[n] = fmt.Sprintf("%s → %s admits %s", e.Source, e.Destination, e.Caller)
	}

	d.app.Note("warning: these intentions take precedence over the deny, and still allow calls:")
	for _, line := range firstListed(lines) {
		d.app.Note("  %s", line)
	}

	if !d.byRules {
		command := shell.Command("meshctl intention deny %s %s --replace", all[0].Caller, all[0].Destination)
		d.app.Note("  → deny each of these calls too, starting with: %s", d.app.Suggestion(command))
	}
}

func firstListed(all []string) []string {
	if len(all) <= maxListed {
		return all
	}

	return append(all[:maxListed:maxListed], fmt.Sprintf("and %d more", len(all)-maxListed))
}
