//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/ui"
)

const (
	devTrustDomain = "dev.mesh"
	devNode        = "dev"
)

// dev runs a single-host mesh: a server, an agent and a proxy in one command.
type dev struct {
	data, services, level string
	demo                  bool
	out                   io.Writer
	log                   *slog.Logger
	logOutput             *logs.Output
	socket                string // where meshctl finds the server
}

func devCommand(output *logs.Output) *cobra.Command {
	d := dev{logOutput: output}
	c := &cobra.Command{
		Use: "dev", Short: "Run a server, agent and proxy locally for development", Args: noArgs,
		Long: `Run a single-host mesh with a server, an agent and mesh-proxy, all on the loopback
address. meshctl connects to it without any configuration. Add service definitions to
the services directory, then create intentions to allow traffic between the services.`,
		Example: `  # Try the mesh with sample applications
  meshd dev --demo

  # Keep state between runs and load your own services
  meshd dev --data .dev --services services.d`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			d.out = cmd.OutOrStdout()
			level, err := parseLevel(d.level)
			if err != nil {
				return err
			}
			startLogging(output)
			d.log = output.Logger(level)
			return d.run(cmd.Context())
		},
	}
	f := c.Flags()
	f.StringVar(&d.data, "data", "", "directory for all state (default: a temporary directory that is deleted on exit)")
	f.StringVar(&d.services, "services", "", "directory of service definitions (default: services.d in the data directory)")
	f.BoolVar(&d.demo, "demo", false, "run two sample applications, and then a small shop with live traffic")
	f.StringVar(&d.level, "log-level", "error", "log level: debug, info, warn or error")
	return c
}

func (d *dev) run(ctx context.Context) (err error) {
	cleanup, err := d.directories()
	if err != nil {
		return errors.Join(err, cleanup())
	}
	defer func() { err = errors.Join(err, cleanup()) }()
	api, err := listen(ctx, loopback(server.DefaultPort))
	if err != nil {
		return err
	}
	s, err := server.New(server.Config{
		TrustDomain: devTrustDomain, Name: devNode, DataDir: filepath.Join(d.data, "server"), AdminSocket: d.socket,
		Advertise: api.Addr().String(), Listener: api, Version: release.Version(version),
		LogMetrics: d.logOutput.DroppedCounter(serverDroppedLines),
	}, d.log)
	if err != nil {
		return errors.Join(err, api.Close())
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return s.Run(ctx) })
	g.Go(func() error {
		select {
		case <-s.Started():
			return d.join(ctx, s.Address())
		case <-ctx.Done():
			return nil
		}
	})
	return g.Wait()
}

// directories creates the directories. cleanup removes the temporary ones, and is valid even after an error.
func (d *dev) directories() (cleanup func() error, err error) {
	cleanup = func() error { return nil }
	if d.data == "" {
		if d.data, err = os.MkdirTemp("", "meshd-dev-"); err != nil {
			return cleanup, err
		}
		temporary := d.data
		cleanup = func() error { return os.RemoveAll(temporary) }
	}
	if d.data, err = filepath.Abs(d.data); err != nil {
		return cleanup, err
	}
	if d.services == "" {
		d.services = filepath.Join(d.data, "services.d")
	}
	if d.services, err = filepath.Abs(d.services); err != nil {
		return cleanup, err
	}
	if err = os.MkdirAll(d.services, 0o700); err != nil {
		return cleanup, err
	}
	d.socket, err = socketPath()
	return cleanup, err
}

// socketPath returns an admin socket path at which meshctl looks for a local server. The socket itself admits only this user and
// root, so root's directory can stay accessible: other daemons also keep their sockets there.
func socketPath() (string, error) {
	dir, mode := filepath.Join(os.TempDir(), "meshd-"+strconv.Itoa(os.Getuid())), fs.FileMode(0o700)
	if os.Getuid() == 0 {
		dir, mode = "/run/meshd", 0o755
	} else if run := os.Getenv("XDG_RUNTIME_DIR"); run != "" {
		dir = filepath.Join(run, "meshd")
	}
	if err := os.MkdirAll(dir, mode); err != nil { //nolint:gosec // TMPDIR and XDG_RUNTIME_DIR are the user's own
		return "", err
	}
	path := filepath.Join(dir, "server.sock")
	if c, err := (&net.Dialer{Timeout: time.Second}).Dial("unix", path); err == nil {
		return "", errors.Join(fmt.Errorf("%s: a server is already running on this host; stop it first", path), c.Close())
	}
	return path, nil
}

func loopback(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// listen listens on a local address, falling back to any free port if the address is in use.
func listen(ctx context.Context, address string) (net.Listener, error) {
	var lc net.ListenConfig
	l, err := lc.Listen(ctx, "tcp", address)
	if err != nil {
		l, err = lc.Listen(ctx, "tcp", loopback(0))
	}
	return l, err
}

// freeAddress returns address, or one with a free port if address is in use. Another process may claim the port before the caller does.
func freeAddress(ctx context.Context, address string) (netip.AddrPort, error) {
	l, err := listen(ctx, address)
	if err != nil {
		return netip.AddrPort{}, err
	}
	found, err := netip.ParseAddrPort(l.Addr().String())
	return found, errors.Join(err, l.Close())
}

// join joins this host to the server and runs its agent.
func (d *dev) join(ctx context.Context, address string) error {
	api, err := client.New(client.Config{Address: "unix://" + d.socket})
	if err != nil {
		return err
	}
	tokenFile := filepath.Join(d.data, "join.token")
	if err := d.writeToken(ctx, api, tokenFile); err != nil {
		return err
	}
	mesh, err := freeAddress(ctx, loopback(agent.DefaultMeshPort))
	if err != nil {
		return err
	}
	metrics, err := freeAddress(ctx, agent.DefaultMetrics)
	if err != nil {
		return err
	}
	proxyMetrics, err := freeAddress(ctx, agent.DefaultProxyMetrics)
	if err != nil {
		return err
	}
	config := agent.Config{
		Servers: []string{address}, NodeName: devNode, Advertise: "127.0.0.1", Version: release.Version(version),
		DataDir: filepath.Join(d.data, "agent"), ServicesDir: d.services, Socket: filepath.Join(d.data, "agent.sock"),
		Join: agent.Join{TokenFile: tokenFile},
		Proxy: agent.Proxy{
			Socket: filepath.Join(d.data, "proxy.sock"), ID: devNode, MeshAddress: "127.0.0.1", MeshPort: mesh.Port(), Supervise: true,
			StateDir: filepath.Join(d.data, "proxy"), Metrics: proxyMetrics.String(),
		},
		Metrics:    agent.Metrics{Address: metrics.String()},
		LogMetrics: d.logOutput.DroppedCounter(agentDroppedLines),
	}
	sample := &demo{out: d.out, api: api, services: d.services}
	if d.demo {
		if err := sample.define(ctx); err != nil {
			return err
		}
	}
	a, err := agent.New(config, d.log)
	if err != nil {
		return err
	}
	gateway, err := ui.Listen(ctx, 0, api)
	if err != nil {
		return err
	}
	_, _ = fmt.Fprintf(d.out, "A single-host mesh is running: server %s, mesh port %s, metrics http://%s/metrics.\n"+
		"Open the web UI: %s\n"+
		"Services are defined in %s. In another terminal, try:\n"+
		"  meshctl services · meshctl intention list · meshctl explain web api · meshctl check\nPress Ctrl-C to stop.\n\n", address, mesh, metrics, gateway.Link(), d.services)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return a.Run(ctx) })
	g.Go(func() error { return gateway.Run(ctx) })
	if d.demo {
		sample.ui = gateway.Link()
		g.Go(func() error { return sample.run(ctx) })
	}
	return g.Wait()
}

// writeToken writes a join token for this host, unless it is a member already.
func (d *dev) writeToken(ctx context.Context, api *client.Client, path string) error {
	_, err := os.Stat(filepath.Join(d.data, "agent"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err == nil {
		ref := client.Ref{Kind: client.KindNode, Parts: []string{devNode}}
		if _, err := api.Get(ctx, ref); client.CodeOf(err) != client.CodeNotFound {
			return err // the node has joined and hasn't been deleted since
		}
	}
	token, err := api.JoinToken(ctx, client.JoinTokenRequest{Node: devNode, Services: []string{"*"}, Replace: true})
	if err != nil {
		return err
	}
	return os.WriteFile(path, []byte(token.Token+"\n"), 0o600)
}
