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
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/server/client"
)

// ProxyCommand returns the command proxy.
func ProxyCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{Use: "proxy", Short: "the proxies of the mesh"}, statusCommand(a), restartCommand(a))
}

func statusCommand(a *cli.App) *cobra.Command {
	var watch, local bool
	var host cli.Agent
	c := &cobra.Command{
		Use: "status", Short: "show what each proxy runs; exit 3 if one refuses its plan or is out of sync", Args: cli.NoArgs,
		Long: `status shows what each proxy last reported to the server that answers: the
revision of the newest input of the plan that it runs, which changes only when
something that concerns it does, and whether it refused a newer one. A proxy is
"out of sync" while it enforces other content than the servers hold, whatever its
revision. That is repaired automatically; meshctl check shows the cause. It is
"behind" if it has applied none of its pending changes for 5 seconds.

With --local it asks the agent of this host, and shows each process: after a
restart one that serves, and those that drain, with the connections that they have
left and when these are cut.`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if local {
				return showProcesses(cmd.Context(), a, host, watch)
			}
			return showProxies(cmd.Context(), a, watch)
		},
	}
	cli.WatchFlag(c, &watch)
	c.Flags().BoolVar(&local, "local", false, "ask the agent of this host about its processes")
	host.Flag(c)
	return c
}

// showProxies shows what the proxies have told the servers.
func showProxies(ctx context.Context, a *cli.App, watch bool) error {
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	proxies, err := cli.ShowList(ctx, a, watch, func() ([]client.ProxyStatus, cli.Table, error) {
		st, err := api.Status(ctx)
		t := cli.Table{Columns: []string{"NODE", "PROXY", "STATE", "PLAN", "CLOSED", "REFUSED BECAUSE"}}
		for _, p := range st.Proxies {
			state := "ok"
			switch {
			case p.Refused != "":
				state = "refused"
			case p.Mismatch != "":
				state = "out of sync"
			case p.Behind:
				state = "behind"
			case !p.Connected:
				state = "out of touch"
			}
			t.Add("proxy/"+p.Node+"/"+p.Proxy, p.Node, p.Proxy, state, strconv.FormatUint(p.Position.Revision, 10), strconv.FormatUint(p.Closed, 10), p.Refused)
		}
		return st.Proxies, t, err
	})
	return cli.Verdict(!slices.ContainsFunc(proxies, func(p client.ProxyStatus) bool { return p.Refused != "" || p.Mismatch != "" }), err)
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
				cut = cutIn(p)
			}
			t.Add("proxy/"+p.Proxy+"/"+strconv.Itoa(p.PID), p.Proxy, strconv.Itoa(p.PID), string(p.State), p.Version,
				strconv.FormatUint(p.Applied.Revision, 10), strconv.Itoa(p.Open), cut, p.Refused)
		}
		return st.Proxies, t, err
	})
	return cli.Verdict(!slices.ContainsFunc(processes, func(p feed.ProxyStatus) bool { return p.Refused != "" || p.Mismatch != "" }), err)
}

// cutIn says how long a draining process waits for what it has.
func cutIn(p feed.ProxyStatus) string {
	if p.Until.IsZero() {
		return "never"
	}
	return max(time.Until(p.Until), 0).Round(time.Second).String()
}

// restartTimeout is more than an agent waits for its proxy.
const restartTimeout = 70 * time.Second

func restartCommand(a *cli.App) *cobra.Command {
	host := cli.Agent{Timeout: restartTimeout}
	c := &cobra.Command{
		Use: "restart [PROXY]", Short: "replace the mesh-proxy of this host by a new process, without loss", Args: cobra.MaximumNArgs(1),
		Long: `restart asks the agent of this host, and by it mesh-proxy, to start its program
anew beside the process that runs: after an upgrade that is the new version. The
new process takes the listening sockets over and serves; the old one accepts
nothing more, goes on with what it has, and ends when that is done or its time is
over. If the new one does not serve, the old one serves on, and this says why.

Where systemd runs mesh-proxy, "systemctl reload mesh-proxy" does the same. PROXY is
needed where several proxies are attached to the agent.`,
		Example: "  sudo meshctl proxy restart\n  meshctl proxy status --local",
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
					return cli.Usage("several proxies are attached, name one: %s", strings.Join(ids, ", "))
				}
				id = ids[0]
			}
			var done localapi.Restarted
			if err := host.Call(cmd.Context(), http.MethodPost, "/v1/agent/proxies/"+url.PathEscape(id)+"/restart", &done); err != nil {
				return err
			}
			_, err := fmt.Fprintf(a.Out, "proxy %s was restarted, process %d serves; what the one of before still has: meshctl proxy status --local\n", done.Proxy, done.PID)
			return err
		},
		ValidArgsFunction: cli.Complete(1, func(ctx context.Context) ([]string, error) { return proxyIDs(ctx, host) }),
	}
	host.Flag(c)
	return c
}

// proxyIDs are the proxies that are attached to an agent.
func proxyIDs(ctx context.Context, host cli.Agent) ([]string, error) {
	st, err := host.Status(ctx)
	var ids []string
	for _, p := range st.Proxies {
		ids = append(ids, p.Proxy)
	}
	slices.Sort(ids)
	return slices.Compact(ids), err
}
