package doctor

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/client"
)

// ProxyCommand returns the proxy command.
func ProxyCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{
		Use: "proxy", Short: "Inspect and restart proxies",
	}, statusCommand(a), restartCommand(a), closeOldCommand(a))
}

func statusCommand(a *cli.App) *cobra.Command {
	var watch, local bool
	var host cli.Agent
	c := &cobra.Command{
		Use: "status", Short: "Show the configuration status of each proxy", Args: cli.NoArgs,
		Long: `Show the status that each proxy last reported to the responding server. PLAN is the
revision of the proxy's configuration, which advances only when a change affects
that proxy. STATE is "ok" or one of these values:

  refused       The proxy rejected its latest configuration.
  out of sync   The proxy enforces a configuration that differs from the servers',
                regardless of its revision. This is repaired automatically; run
                "meshctl check" to see the cause.
  behind        The proxy has applied none of its pending changes for 5 seconds.
  unreachable   The proxy's agent is not connected.

OLD PROXIES lists the processes that still carry sessions from before a restart or
an upgrade. To end them, use "meshctl proxy close-old".

The exit code is 3 if any proxy rejected its configuration or is out of sync.

With --local, the command lists the proxy processes on this host. After a restart,
these include old processes that are still draining, with their open connections
and the time until those are closed.`,
		Example: `  meshctl proxy status
  sudo meshctl proxy status --local --watch`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if local {
				return showProcesses(cmd.Context(), a, host, watch)
			}
			return showProxies(cmd.Context(), a, watch)
		},
	}
	cli.WatchFlag(c, &watch)
	c.Flags().BoolVar(&local, "local", false, "list this host's proxy processes through its agent")
	host.Flag(c)
	return cli.Reads(c)
}

// proxyRow is a proxy's status, with the old processes of its host.
type proxyRow struct {
	client.ProxyStatus

	OldProxies []catalog.OldProxy `json:"old_proxies,omitempty"`
}

// showProxies shows the status that proxies have reported to the servers.
func showProxies(ctx context.Context, a *cli.App, watch bool) error {
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	proxies, err := cli.ShowList(ctx, a, watch, func() ([]proxyRow, cli.Table, error) {
		st, err := api.Status(ctx)
		if err != nil {
			return nil, cli.Table{}, err
		}

		old, rows := OldProxiesByNode(ctx, a, api), []proxyRow{}
		t := cli.Table{Columns: []string{"NODE", "PROXY", "STATE", "PLAN", "CLOSED", "REFUSED BECAUSE", "OLD PROXIES"}}
		for _, p := range st.Proxies {
			state := "ok"
			switch {
			case p.Refused != "":
				state = "refused"
			case p.Mismatch != "":
				state = "out of sync"
			case p.Behind:
				state = "behind"
			case !p.Connected && a.Human():
				state = "unreachable"
			case !p.Connected:
				state = "out of touch" // scripts parse this value in CSV
			}
			t.Add("proxy/"+p.Node+"/"+p.Proxy, p.Node, p.Proxy, state, strconv.FormatUint(p.Position.Revision, 10), strconv.FormatUint(p.Closed, 10), p.Refused,
				SummarizeOldProxies(old[p.Node]))
			rows = append(rows, proxyRow{p, old[p.Node]})
		}
		return rows, t, nil
	})
	return cli.Verdict(!slices.ContainsFunc(proxies, func(p proxyRow) bool { return p.Refused != "" || p.Mismatch != "" }), err)
}

// showProcesses shows the processes of this host's proxies.
func showProcesses(ctx context.Context, a *cli.App, host cli.Agent, watch bool) error {
	if err := a.CheckFormat(); err != nil {
		return err
	}
	processes, err := cli.ShowList(ctx, a, watch, func() ([]feed.ProxyStatus, cli.Table, error) {
		st, err := host.Status(ctx)
		t := cli.Table{Columns: []string{"PROXY", "PID", "STATE", "VERSION", "PLAN", "OPEN", "CUT IN", "REFUSED BECAUSE"}}
		for _, p := range st.Proxies {
			cut := ""
			if p.State == feed.Draining {
				cut = timeUntilClose(p)
			}
			t.Add("proxy/"+p.Proxy+"/"+strconv.Itoa(p.PID), p.Proxy, strconv.Itoa(p.PID), string(p.State), p.Version,
				strconv.FormatUint(p.Applied.Revision, 10), strconv.Itoa(p.Open), cut, p.Refused)
		}
		return st.Proxies, t, err
	})
	return cli.Verdict(!slices.ContainsFunc(processes, func(p feed.ProxyStatus) bool { return p.Refused != "" || p.Mismatch != "" }), err)
}

// timeUntilClose returns how long a draining process will wait before closing its remaining connections.
func timeUntilClose(p feed.ProxyStatus) string {
	if p.Until.IsZero() {
		return "never"
	}
	return max(time.Until(p.Until), 0).Round(time.Second).String()
}

// restartTimeout is longer than the agent's own timeout for a proxy restart.
const restartTimeout = 70 * time.Second

func restartCommand(a *cli.App) *cobra.Command {
	host := cli.Agent{Timeout: restartTimeout}
	c := &cobra.Command{
		Use: "restart [PROXY]", Short: "Restart this host's proxy, letting open connections drain", Args: cobra.MaximumNArgs(1),
		Long: `Start a new mesh-proxy process from the installed binary, for example after an
upgrade. The new process takes over the listening sockets. The old process stops
accepting connections and exits once its connections finish or its drain timeout
expires. If the new process fails to start, the old one keeps serving, and the
command reports the cause.

Run this as root or as the agent's user. PROXY is the proxy.id, which is required
only if several proxies are attached to the agent. Under systemd, "systemctl reload
mesh-proxy" has the same effect.`,
		Example: `  sudo meshctl proxy restart
  sudo meshctl proxy restart --dry-run`,
		RunE: func(cmd *cobra.Command, args []string) error {
			id := strings.Join(args, "")
			if id == "" {
				ids, err := proxyIDs(cmd.Context(), host)
				switch {
				case err != nil:
					return err
				case len(ids) == 0:
					return cli.Fail(cli.ExitNotFound, "no mesh-proxy is attached to the agent → systemctl status mesh-proxy")
				case len(ids) > 1:
					return cli.Usage("several proxies are attached; specify one of %s", strings.Join(ids, ", "))
				}
				id = ids[0]
			}
			if a.DryRun {
				return previewRestart(cmd.Context(), a, host, id)
			}
			defer a.Progress("Restarting proxy %s", id)()
			var done localapi.Restarted
			if err := host.Call(cmd.Context(), http.MethodPost, "/v1/agent/proxies/"+url.PathEscape(id)+"/restart", &done); err != nil {
				return err
			}
			t := cli.Table{Columns: []string{"PROXY", "PID"}}
			t.Add(done.Proxy, done.Proxy, fmt.Sprint(done.PID))
			text := terminal.Sprintf("proxy %s was restarted and process %d is serving; to watch the old process drain, run meshctl proxy status --local\n", done.Proxy, done.PID)
			return a.ShowText(text, t, done)
		},
		ValidArgsFunction: cli.Complete(1, func(ctx context.Context, _ string) ([]string, error) { return proxyIDs(ctx, host) }),
	}
	host.Flag(c)
	return a.Writes(c)
}

// previewRestart implements the dry run of restart, which the agent doesn't support.
func previewRestart(ctx context.Context, a *cli.App, host cli.Agent, id string) error {
	st, err := host.Status(ctx)
	if err != nil {
		return err
	}
	for _, p := range st.Proxies {
		if p.Proxy == id && p.State == feed.Active {
			detail := fmt.Sprintf("A new process would take over, and process %d would drain its open connections (%d).", p.PID, p.Open)
			return a.ShowDryRun(cli.Change{Kind: "proxy", Name: id, Change: "restarted", Detail: detail})
		}
	}
	return cli.Fail(cli.ExitNotFound, "no active proxy named %s is attached to the agent → meshctl proxy status --local", id)
}

// proxyIDs returns the IDs of the proxies that are attached to the agent.
func proxyIDs(ctx context.Context, host cli.Agent) ([]string, error) {
	st, err := host.Status(ctx)
	var ids []string
	for _, p := range st.Proxies {
		ids = append(ids, p.Proxy)
	}
	slices.Sort(ids)
	return slices.Compact(ids), err
}
