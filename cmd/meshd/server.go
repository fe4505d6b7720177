//go:build linux

package main

import (
	"cmp"
	"context"
	"log/slog"
	"path/filepath"
	"runtime"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/xds"
	"github.com/meshd/meshd/server"
)

const serverFile = system.ConfigDir + "server.hcl"

// linuxCommands returns the commands that are available only on Linux.
func linuxCommands(output *logs.Output) []*cobra.Command {
	return []*cobra.Command{
		initCommand(), joinCommand(), serviceCommand(), serverCommand(output), devCommand(output), sidecarCommand(output),
		programCommand("meshctl", "Run meshctl, the command-line client"), programCommand("mesh-proxy", "Run mesh-proxy, the data plane"),
	}
}

func useXDS(a *agent.Agent) { a.UseXDS(agent.XDS{Envoy: xds.Serve, Proxyless: xds.Proxyless}) }

func serverCommand(output *logs.Output) *cobra.Command {
	c := daemonCommand("server", "Run a server, which stores the catalog and intentions and runs the CA", serverFile, daemon[server.Config]{
		output: output,
		start: func(config server.Config, log *slog.Logger) (service[server.Config], error) {
			config.Version = release.Version(version)
			config.LogMetrics = output.DroppedCounter(serverDroppedLines)
			s, err := server.New(config, log)
			return newServerService(s), err
		},
		check: server.Check, dir: func(c server.Config) string { return cmp.Or(c.DataDir, server.DefaultDataDir) },
		level: func(c server.Config) string { return c.LogLevel },
		live:  server.LiveKeys(), atStart: server.StartKeys(),
	})
	c.Long = `Run a server. The servers store the catalog, intentions and tokens, act as the
certificate authority, and serve the API and the web UI. Run one server, or three
or five for high availability.`
	c.Example = `  # Run with the default configuration file
  meshd server

  # Validate a configuration file without starting the server
  meshd server --config server.hcl --check-config`
	c.AddCommand(fingerprintCommand(), recoverCommand(), admitCommand())
	return c
}

// serverSockets returns the admin socket paths for a server with default settings, and for one that shares its socket but not
// its state with other containers. meshctl searches the same paths.
func serverSockets() []string {
	return []string{filepath.Join(server.DefaultDataDir, "admin.sock"), filepath.Join(filepath.Dir(agent.DefaultSocket), "server.sock")}
}

// ballastSize is the size of a heap ballast, which the server allocates but never touches, so it uses only address space. Go
// collects garbage when the heap reaches twice the live size, so a small mesh with a few MiB would be collected several times a
// second under write load. With the ballast, three servers that share two CPUs use less CPU per write, and a large mesh uses at
// most this much extra memory.
const ballastSize = 32 << 20

// serverService is a server with a heap ballast.
type serverService struct {
	*server.Server

	ballast []byte
}

func newServerService(s *server.Server) serverService {
	ballast := make([]byte, ballastSize)
	// If the heap has used any of these pages before, Go writes zeros to all of them. A failure only leaves them resident.
	_ = unix.Madvise(ballast, unix.MADV_DONTNEED)
	return serverService{Server: s, ballast: ballast}
}

// Run implements service.
func (s serverService) Run(ctx context.Context) error {
	defer runtime.KeepAlive(s.ballast)
	return s.Server.Run(ctx)
}

// Alive implements service.
func (s serverService) Alive(ctx context.Context) error {
	select {
	case <-s.Started():
		return ask(ctx, s.AdminSocket(), "/v1/healthz")
	default: // it may wait indefinitely for the other servers
		return nil
	}
}
