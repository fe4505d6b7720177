package doctor

import (
	"cmp"
	"context"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

const (
	// exitMargin is how long --wait allows beyond --within by default, which covers a process that must be killed.
	exitMargin       = 45 * time.Second
	exitPollInterval = 500 * time.Millisecond
	// maxNamedHosts limits the hosts that an error lists.
	maxNamedHosts = 10
)

// closeOld is one run of proxy close-old.
type closeOld struct {
	app *cli.App
	// api is nil with --local.
	api  *client.Client
	host cli.Agent

	local, all, wait bool
	node             string
	within, timeout  time.Duration
}

func closeOldCommand(a *cli.App) *cobra.Command {
	run := closeOld{app: a}
	c := &cobra.Command{
		Use: "close-old", Short: "Gradually close the sessions of old proxy processes", Args: cli.NoArgs,
		Long: `After an upgrade or a restart, an old proxy process keeps running until its sessions
end. This command makes old processes close their sessions gradually and exit, for
example after a security release. Clients reconnect through the active process.

Choose the hosts with one of these flags:

  --local   This host, without a server. Run it as root or as the agent's user.
  --node    One node. Requires write access to the node.
  --all     All nodes. Requires operator write access.

If a host is unreachable, the command still closes the other hosts' processes, and
exits with code 8. Running it again is safe.`,
		Example: `  meshctl proxy close-old --all --within 10m --wait
  meshctl proxy close-old --node vm-017 --dry-run
  sudo meshctl proxy close-old --local`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return run.execute(cmd.Context())
		},
	}

	c.Flags().BoolVar(&run.local, "local", false, "close this host's old processes through its agent")
	c.Flags().StringVar(&run.node, "node", "", "close the old processes of one node")
	c.Flags().BoolVar(&run.all, "all", false, "close the old processes of all nodes")
	c.Flags().DurationVar(&run.within, "within", time.Minute, "period over which the sessions are closed")
	c.Flags().BoolVar(&run.wait, "wait", false, "wait until the processes have exited")
	c.Flags().DurationVar(&run.timeout, "timeout", 0, "maximum time for --wait (default: 45s longer than --within)")
	run.host.Flag(c)
	cli.Exclusive(c, "local", "all", "node")

	return a.Writes(c)
}

func (c *closeOld) execute(ctx context.Context) error {
	switch {
	case !c.local && !c.all && c.node == "":
		return cli.Usage("no hosts selected: use --local, --node or --all")
	case c.within < client.MinCloseSessionsWithin || c.within > client.MaxCloseSessionsWithin:
		return cli.Usage("invalid --within %s: must be between 1s and 24h", c.within)
	}

	err := c.app.CheckFormat()
	if err == nil && !c.local {
		c.api, err = c.app.Client()
	}
	if err != nil {
		return err
	}

	result, err := c.request(ctx)
	if err != nil {
		return err
	}

	var failed []string
	for _, host := range result.Hosts {
		if host.Failure != "" {
			failed = append(failed, host.Node)
			c.app.Note("node %s: %s", host.Node, host.Error)
		}

		if i := slices.IndexFunc(host.Processes, isActive); i >= 0 && host.Processes[i].ClosesAt == "" {
			c.app.Note("warning: node %s: the active proxy runs %s, unlike its agent, and stays open → on that host, run meshctl proxy restart",
				host.Node, host.Processes[i].Version)
		}
	}

	if err := c.show(result, len(failed) == 0); err != nil {
		return err
	}

	if c.wait && !c.app.DryRun {
		if err := c.awaitExit(ctx, result.Hosts); err != nil {
			return err
		}
	}

	if len(failed) > 0 {
		return cli.Fail(cli.ExitUnknown, "old proxy processes may keep running on %s: start the agent there, and try again", abbrev.List(failed, maxNamedHosts))
	}

	return nil
}

// request asks the selected hosts to close their old processes, or only lists those in a dry run.
func (c *closeOld) request(ctx context.Context) (client.OldProxies, error) {
	if !c.local {
		return c.api.CloseOldProxies(ctx, c.node, client.CloseOldProxiesRequest{Within: catalog.Duration(c.within)})
	}

	method, path := http.MethodPost, "/v1/agent/old-proxies/close?within="+c.within.String()
	if c.app.DryRun {
		method, path = http.MethodGet, "/v1/agent/old-proxies"
	}

	var host client.HostProxies

	err := c.host.Call(ctx, method, path, &host)

	return client.OldProxies{Hosts: []client.HostProxies{host}, DryRun: c.app.DryRun}, err
}

// show prints the processes that are closing. complete means that every host has responded.
func (c *closeOld) show(result client.OldProxies, complete bool) error {
	table := cli.Table{Columns: []string{"NODE", "PID", "VERSION", "SESSIONS"}}

	var changes []cli.Change
	var text strings.Builder

	for _, host := range result.Hosts {
		closing := closingOn(host)
		if len(closing) == 0 {
			continue
		}

		for _, p := range closing {
			sessions := ""
			if p.Sessions != nil {
				sessions = strconv.Itoa(*p.Sessions)
			}
			table.Add("node/"+host.Node+"/"+strconv.Itoa(p.PID), host.Node, strconv.Itoa(p.PID), p.Version, sessions)
		}

		summary := SummarizeOldProxies(closing)
		changes = append(changes, cli.Change{Kind: "old-proxies", Name: host.Node, Change: "closed", Detail: summary})
		terminal.Fprintf(&text, "node %s: closing within %s: %s\n", host.Node, c.within, summary)
	}

	if c.app.DryRun {
		return c.app.ShowDryRun(changes...)
	}
	if len(changes) == 0 && complete {
		text.WriteString("no old proxy processes are running\n")
	}

	return c.app.ShowText(text.String(), table, result)
}

// awaitExit waits until the processes that are closing have exited. It ignores processes that became old in the meantime.
func (c *closeOld) awaitExit(ctx context.Context, hosts []client.HostProxies) error {
	pending := slices.DeleteFunc(slices.Clone(hosts), func(host client.HostProxies) bool { return len(closingOn(host)) == 0 })
	if len(pending) == 0 {
		return nil
	}

	defer c.app.Progress("Waiting for old proxy processes to exit")()

	start, limit := time.Now(), cmp.Or(c.timeout, c.within+exitMargin)
	var unconfirmed []string

	// All hosts share the deadline, so polling one at a time takes no longer.
	for _, host := range pending {
		for {
			exited, err := c.hasExited(ctx, host)
			if err != nil {
				return err
			}
			if exited {
				break
			}
			if time.Since(start) > limit {
				unconfirmed = append(unconfirmed, host.Node)
				break
			}
			if !retry.Sleep(ctx, exitPollInterval) {
				return ctx.Err()
			}
		}
	}

	if len(unconfirmed) > 0 {
		return cli.Fail(cli.ExitUnknown, "cannot confirm after %s that the old proxy processes on %s have exited; the request stays in effect",
			limit, abbrev.List(unconfirmed, maxNamedHosts))
	}

	c.app.Note("the processes have exited, %.1f s", time.Since(start).Seconds())

	return nil
}

// hasExited reports whether a host confirms that none of its closing processes is left. An unreachable host or server is not an error.
func (c *closeOld) hasExited(ctx context.Context, before client.HostProxies) (bool, error) {
	now := client.OldProxies{Hosts: make([]client.HostProxies, 1)}

	var err error
	if c.local {
		err = c.host.Get(ctx, "/v1/agent/old-proxies", &now.Hosts[0])
	} else {
		now, err = c.api.OldProxies(ctx, before.Node)
	}

	switch {
	case cli.Unavailable(err):
		return false, nil
	case err != nil:
		return false, err
	case len(now.Hosts) != 1 || now.Hosts[0].Failure != "":
		return false, nil
	}

	for _, p := range closingOn(before) {
		if slices.ContainsFunc(now.Hosts[0].Processes, func(other catalog.OldProxy) bool { return other.PID == p.PID }) {
			return false, nil
		}
	}

	return true, nil
}

// closingOn returns the processes that a host was asked to close.
func closingOn(host client.HostProxies) []catalog.OldProxy {
	if host.Failure != "" {
		return nil
	}

	return slices.DeleteFunc(slices.Clone(host.Processes), isActive)
}

func isActive(p catalog.OldProxy) bool { return p.Active }
