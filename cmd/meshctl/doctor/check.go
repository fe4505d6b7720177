// Package doctor implements the meshctl commands for diagnosing a mesh: check and alerts report problems,
// members and proxy show the status of servers and proxies, and debug collects a support bundle.
package doctor

import (
	"context"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/cmd/meshctl/cli"
)

// checkFlags holds the flags of the check command.
type checkFlags struct {
	local, all bool
	node       string
	host       cli.Agent
	wait       bool
	verbose    bool
	limit      time.Duration
}

// CheckCommand returns the check command.
func CheckCommand(a *cli.App) *cobra.Command {
	var f checkFlags
	c := &cobra.Command{
		Use: "check", Short: "Diagnose problems on this host, a node, or the whole mesh", Args: cli.NoArgs,
		Long: `Run diagnostics and list any problems, most severe first, with suggested fixes. The
exit code is 3 if a check fails.

On a host with an agent, this command checks that host and needs no token or server.
It checks the whole mesh instead if you use --all, if no agent is running, or if a
flag, environment variable, or context specifies a server. With a team's token, it
checks only the resources that the token can read. Checks of the mesh or a node
also list the root causes from "meshctl alerts", but those about traffic,
certificates, keys, capacity, and peering don't affect the exit code.

With --wait, the checks repeat until they pass or --timeout expires. The command
does not wait for unreachable nodes.`,
		Example: `  meshctl check --all
  meshctl check --node vm-017
  sudo meshctl check --wait --timeout 1m`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := a.CheckFormat(); err != nil {
				return err
			}
			return check(cmd.Context(), a, f)
		},
	}
	c.Flags().BoolVar(&f.local, "local", false, "check only this host, through its agent")
	c.Flags().BoolVar(&f.all, "all", false, "check the whole mesh")
	c.Flags().StringVar(&f.node, "node", "", "check one node, as seen by the servers")
	f.host.Flag(c)
	c.Flags().BoolVar(&f.wait, "wait", false, "retry until all checks pass")
	c.Flags().BoolVarP(&f.verbose, "verbose", "v", false, "also show checks that passed")
	c.Flags().DurationVar(&f.limit, "timeout", cli.DefaultWait, "maximum time for --wait")
	cli.Exclusive(c, "local", "all", "node")
	return cli.Reads(c)
}

// check runs the checks once, or with --wait until they pass.
func check(ctx context.Context, a *cli.App, f checkFlags) error {
	if !f.local && !f.all && f.node == "" {
		named, err := a.HasAddress()
		if err != nil {
			return err
		}
		_, err = os.Stat(f.host.Socket)
		f.local = err == nil && !named
	}
	look := func() (report, error) { return hostReport(ctx, f.host) }
	if !f.local {
		api, err := a.Client()
		if err != nil {
			return err
		}
		look = func() (report, error) {
			if f.node != "" {
				return nodeReport(ctx, api, f.node)
			}
			return meshReport(ctx, api)
		}
	}
	defer a.Progress("Running checks")()
	r, err := look()
	if f.wait {
		r, err = waitUntilHealthy(ctx, a, f.limit, r, err, look)
	}
	if err != nil {
		if r.Failed { // the report shows the cause of err, such as unreachable servers
			_ = r.show(a, f.verbose) // err is more informative than the failed verdict
		}
		if f.local && cli.ExitCode(err) == cli.ExitUnreachable {
			noteCaptureGap(a)
		}
		return err
	}
	return r.show(a, f.verbose)
}

// noteCaptureGap warns that capture is on while no agent protects its rules.
func noteCaptureGap(a *cli.App) {
	gap := capture.StoppedAgentGap()
	if gap != "" {
		a.Note("%s", gap)
	}
}

// waitUntilHealthy repeats a check, whose first result was r and err, until no transient problems remain or limit expires. It
// prints what it's waiting for.
func waitUntilHealthy(ctx context.Context, a *cli.App, limit time.Duration, r report, err error, look func() (report, error)) (report, error) {
	tick := time.NewTicker(cli.PollInterval)
	defer tick.Stop()
	said := ""
	for end := time.Now().Add(limit); time.Now().Before(end); r, err = look() {
		subject, text := r.awaited()
		if err != nil {
			if !cli.Unavailable(err) {
				return r, err
			}
			subject, text = "a response", err.Error()
		}
		if text == "" {
			return r, nil
		}
		if subject != said { // the rest of the text can change with each poll
			said = subject
			a.Note("waiting: %s", text)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return r, ctx.Err()
		}
	}
	return r, err
}
