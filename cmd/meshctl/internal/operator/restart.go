package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

const (
	serverUnit = "meshd-server"
	// localServer is the default address of a server's admin socket.
	localServer = "unix:///var/lib/meshd/server/admin.sock"
	// restartWait is how long the restart may take. A server may have to copy the whole state.
	restartWait = 2 * time.Minute
	// obstacleWait is how long --wait waits for other servers. A restarting server is back sooner, and a failed one must be repaired first.
	obstacleWait = 30 * time.Second
	// restartPoll is the interval between checks of the cluster.
	restartPoll = 250 * time.Millisecond
)

// restarter restarts the server on this machine.
type restarter struct {
	app  *cli.App
	api  *client.Client
	wait bool
	// systemctl runs systemctl with the arguments.
	systemctl func(ctx context.Context, args ...string) error
	// voter is true if this server was a voter, in which case it must become one again.
	voter bool
}

func restartCommand(a *cli.App) *cobra.Command {
	var (
		wait  bool
		limit time.Duration
	)
	c := &cobra.Command{
		Use: "restart", Short: "Safely restart the server on this machine", Args: cli.NoArgs,
		Long: `Restart the meshd-server systemd unit on this machine. Requires root. If this server
is the leader, it transfers leadership first. The command exits with code 3 and
does nothing if the restart would break quorum or another voter has failed. A
single-server cluster is restarted anyway, and writes pause until it is back.

With --wait, the command waits up to 30 seconds for the restart to become safe.
Afterward, it waits until this server has caught up and is a voter again, and all
servers are healthy, so you can run it on each server in turn. It exits with code 8
after --timeout.

The command always uses this machine's admin socket, even if MESH_ADDR or a context
points to other servers.`,
		Example: "  sudo meshctl operator restart --dry-run\n  sudo meshctl operator restart --wait",
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, err := localAPI(a)
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), limit)
			defer cancel()
			err = (&restarter{app: a, api: api, wait: wait, systemctl: systemctl(a)}).run(ctx)
			if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) && cli.ExitCode(err) != cli.ExitDenied {
				return cli.Fail(cli.ExitUnknown, "the restart did not finish within %s: %v\n  → check the servers with meshctl members; it is safe to retry", limit, err)
			}
			return err
		},
	}
	c.Flags().BoolVar(&wait, "wait", false, "wait until the restart is safe, and afterward until all servers are healthy")
	c.Flags().DurationVar(&limit, "timeout", restartWait, "time limit for the whole restart")
	return c
}

// localAPI returns a client for the server on this machine, never for another one.
func localAPI(a *cli.App) (*client.Client, error) {
	address := cmp.Or(a.Address, a.Env("MESH_ADDR"))
	if a.Address != "" && !strings.HasPrefix(a.Address, "unix://") {
		return nil, cli.Usage("restart only works on this machine's server: --addr must be its admin socket, such as %s", localServer)
	}
	if !strings.HasPrefix(address, "unix://") {
		address = localServer
	}
	return client.New(client.Config{Address: address})
}

func systemctl(a *cli.App) func(context.Context, ...string) error {
	return func(ctx context.Context, args ...string) error {
		cmd := exec.CommandContext(ctx, "systemctl", args...) //nolint:gosec // the arguments are ours
		cmd.Stdout, cmd.Stderr = a.Err, a.Err
		cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
		if err := cmd.Run(); err != nil {
			return fmt.Errorf("systemctl %s: %w", strings.Join(args, " "), err)
		}
		return nil
	}
}

func (r *restarter) run(ctx context.Context) error {
	before, err := r.status(ctx)
	if cli.Unavailable(err) {
		if r.systemctl(ctx, "is-active", "--quiet", serverUnit) == nil {
			return fmt.Errorf("the server on this machine is running, but did not report the cluster's status: %w", err)
		}
		if r.app.DryRun {
			return r.app.ShowDryRun(cli.Change{Kind: "unit", Name: serverUnit, Change: "started", Detail: "the server on this machine is not running"})
		}
		r.app.Note("the server on this machine is not running; starting it")
	} else if err != nil {
		return err
	} else if r.app.DryRun {
		return r.dryRun(ctx, before.Server)
	} else if err := r.prepareRestart(ctx, before.Server); err != nil {
		return err
	}
	defer r.app.Progress("Restarting %s", serverUnit)()
	if err := r.systemctl(ctx, "restart", serverUnit); err != nil {
		return fmt.Errorf("%w\n  → make sure you are root, and check journalctl --unit %s", err, serverUnit)
	}
	if !r.wait {
		r.app.Note("restarted; run meshctl members to see when the server is back")
		return nil
	}
	name, err := r.settle(ctx, before.Started)
	if err != nil {
		return err
	}
	r.app.Note("%s is back, and all servers are healthy", name)
	return nil
}

// status returns the local server's status. A consistent read fails without a quorum or the external store, so status falls
// back to a stale read, but only if there is an obstacle to report: an unexplained failure must not lead to a restart.
func (r *restarter) status(ctx context.Context) (client.Status, error) {
	status, err := r.api.Status(ctx)
	if !cli.Unavailable(err) {
		return status, err
	}
	if stale, err := r.api.Stale(func(time.Duration) {}).Status(ctx); err == nil {
		if found, err := r.api.Members(ctx); err == nil && obstacle(found.Members, stale.Server) != "" {
			return stale, nil
		}
	}
	return status, err
}

// prepareRestart waits until the server named self can be restarted safely. If it leads other voters, it transfers leadership first.
func (r *restarter) prepareRestart(ctx context.Context, self string) error {
	ctx, cancel := context.WithTimeout(ctx, obstacleWait)
	defer cancel()
	why := ""
	err := r.until(ctx, func() (string, error) {
		found, err := r.api.Members(ctx)
		if err != nil {
			return "", err
		}
		if why = obstacle(found.Members, self); why != "" {
			if !r.wait {
				return "", cli.Fail(cli.ExitDenied, "%s was not restarted: %s", self, terminal.Lines(why))
			}
			return why, nil
		}
		r.voter = slices.ContainsFunc(found.Members, func(m client.Member) bool { return m.Name == self && m.Voter })
		if voters(found.Members) == 1 && r.voter {
			r.app.Note("%s is the only voter: writes will pause until it is back", self)
			return "", nil
		}
		if r.voter && leads(found.Members, self) { // with an external store, writes need no leader
			if _, err := r.api.Transfer(ctx, ""); err != nil {
				return "", err
			}
			return "leadership is being transferred", nil
		}
		return "", nil
	})
	if err != nil && why != "" && ctx.Err() != nil {
		return cli.Fail(cli.ExitDenied, "%s was not restarted: %s", self, terminal.Lines(why))
	}
	return err
}

// settle waits until the server has restarted and every server is healthy. before is the server's previous start time.
func (r *restarter) settle(ctx context.Context, before time.Time) (name string, err error) {
	target := uint64(0) // the log index that the server must have applied
	err = r.until(ctx, func() (string, error) {
		now, err := r.api.Status(ctx)
		if err != nil || now.Started.Equal(before) {
			return "the server is not responding yet", ignoreTransient(err)
		}
		name = now.Server
		found, err := r.api.Members(ctx)
		if err != nil {
			return "the server is not responding yet", ignoreTransient(err)
		}
		if target == 0 {
			for _, m := range found.Members {
				target = max(target, m.Applied)
			}
		}
		return unsettled(found.Members, name, target, r.voter), nil
	})
	return name, err
}

// ignoreTransient returns nil for errors that are expected while the server restarts, and err otherwise.
func ignoreTransient(err error) error {
	if code := cli.ExitCode(err); code == cli.ExitUnreachable || code == cli.ExitUnknown {
		return nil
	}
	return err
}

// until polls look until there is nothing left to wait for, and prints what it's waiting for.
func (r *restarter) until(ctx context.Context, look func() (awaited string, err error)) error {
	tick := time.NewTicker(restartPoll)
	defer tick.Stop()
	for said := ""; ; {
		awaited, err := look()
		if err != nil || awaited == "" {
			return err
		}
		if awaited != said {
			said = awaited
			r.app.Note("waiting: %s", terminal.Lines(awaited))
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("still waiting: %s: %w", awaited, ctx.Err())
		}
	}
}

// obstacle explains why the cluster can't tolerate losing the server now, and how to fix that. It returns "" if a restart is safe.
func obstacle(members []client.Member, self string) string {
	if i := slices.IndexFunc(members, func(m client.Member) bool { return m.Name == self && m.Store != "" }); i >= 0 {
		if members[i].Contact > 0 {
			return members[i].Store + " is not responding, and a server can't start without it\n  → bring the store back first; for details, run meshctl check"
		}
		return ""
	}
	if !slices.ContainsFunc(members, func(m client.Member) bool { return m.Leader }) {
		return "the cluster has no leader, so writes are already blocked\n  → start enough servers for a quorum; see meshctl members"
	}
	well := 0
	for _, m := range members {
		if m.Name == self || !m.Voter {
			continue
		}
		if problem := failure(m); problem != "" {
			return fmt.Sprintf("voter %s %s\n  → repair it first or, if it is permanently lost, run: %s",
				m.Name, problem, shell.Command("meshctl operator raft remove %s", m.Name))
		}
		well++
	}
	votes := voters(members)
	own := slices.ContainsFunc(members, func(m client.Member) bool { return m.Name == self && m.Voter })
	if own && votes > 1 && well < votes/2+1 {
		return fmt.Sprintf("with %d voters, quorum requires every server\n  → add a server, or skip this check and pause writes during the restart: systemctl restart %s", votes, serverUnit)
	}
	return ""
}

// unsettled describes what is still pending after a restart, or returns "". The server must have applied the given log index
// and, if voter is set, must be a voter.
func unsettled(members []client.Member, self string, applied uint64, voter bool) string {
	leader, member := false, false
	for _, m := range members {
		leader = leader || m.Leader
		if problem := failure(m); problem != "" {
			return m.Name + " " + problem
		}
		if m.Name != self {
			continue
		}
		member = true
		if m.Applied < applied {
			return m.Name + " has not caught up"
		}
		if voter && !m.Voter {
			return m.Name + " is not a voter yet"
		}
	}
	switch {
	case !leader:
		return "the cluster has no leader"
	case !member:
		return self + " has not rejoined the cluster yet"
	}
	return ""
}

// failure describes why a server can't participate in writes, or returns "".
func failure(m client.Member) string {
	switch {
	case m.Problem != "":
		return "is not responding"
	case m.Contact > 0:
		return "has no leader"
	case m.State == client.StateDifferent:
		return "has diverged from the leader"
	default:
		return ""
	}
}

func voters(members []client.Member) int {
	n := 0
	for _, m := range members {
		if m.Voter {
			n++
		}
	}
	return n
}

func leads(members []client.Member, name string) bool {
	return slices.ContainsFunc(members, func(m client.Member) bool { return m.Name == name && m.Leader })
}
