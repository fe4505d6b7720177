// Command meshd runs a mesh server, a host's agent, or, for development, both of them
// together with a proxy.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/internal/cobraflag"
	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/cmd/internal/notify"
	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/internal/terminal"
)

// version is set at build time. If it's empty, release.Version provides a fallback.
var version string

// Exit codes, which match meshctl's.
const (
	exitError = 1
	exitUsage = 2
)

// usageError is an error in the command line or in a configuration file.
type usageError struct{ error }

func (e usageError) Unwrap() error { return e.error }

func main() {
	os.Exit(notify.AsService(notify.AgentService, func(stopped <-chan struct{}) int {
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
		defer stop()
		if stopped != nil {
			go func() {
				<-stopped
				stop()
			}()
		}
		return run(ctx, os.Args[1:])
	}))
}

func run(ctx context.Context, args []string) int {
	output := logs.NewOutput(os.Stderr, os.Getenv, "meshd")
	defer output.Flush(logs.FlushTimeout)

	root := rootCommand(output) //nolint:contextcheck // each command gets ctx from ExecuteContext below
	root.SetArgs(args)
	err := checkRepeats(root, args)
	if err == nil {
		err = root.ExecuteContext(ctx)
	}
	if err == nil {
		return 0
	}
	if os.Getpid() == 1 {
		err = withMountHint(err)
	}
	output.Failure(err)
	if _, ok := errors.AsType[usageError](err); ok || errors.Is(err, manifest.ErrInvalid) {
		return notify.BadConfig(os.Getenv, exitUsage)
	}
	if join.NeedsToken(err) { // restarting would only repeat the same request to the servers
		return notify.BadConfig(os.Getenv, exitError)
	}
	return exitError
}

// checkRepeats rejects a repeated flag of a setup command. A daemon only warns, because it must keep starting from its existing unit.
func checkRepeats(root *cobra.Command, args []string) error {
	if len(args) > 0 && slices.Contains([]string{"init", "join", "service"}, args[0]) {
		if err := cobraflag.RejectRepeats(root, args); err != nil {
			return usageError{err}
		}
	}

	for _, warning := range cobraflag.RepeatWarnings(root, args) {
		fmt.Fprintln(os.Stderr, warning)
	}

	return nil
}

func rootCommand(output *logs.Output) *cobra.Command {
	root := &cobra.Command{
		Use: "meshd", Short: "Run a service mesh for VMs, Nomad jobs and containers",
		Example: `  # Try a single-host mesh with sample applications
  meshd dev --demo

  # Set up the first server of a mesh under systemd
  sudo meshd init --host vm-a=web

  # Run a server in the foreground
  meshd server --config server.hcl

  # Run the agent on a host
  meshd agent`,
		SilenceErrors: true, SilenceUsage: true, Version: release.Version(version), Args: cobra.ArbitraryArgs,
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) == 0 {
				return c.Help()
			}
			c.SuggestionsMinimumDistance = 2
			near := strings.Join(c.SuggestionsFor(args[0]), " or ")
			if near != "" {
				near = "; did you mean " + near + "?"
			}
			return usageError{fmt.Errorf("unknown command %q%s See meshd --help", args[0], cmp.Or(near, "."))}
		},
	}
	root.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		return usageError{fmt.Errorf("%w; see %s --help", err, c.CommandPath())}
	})
	root.AddCommand(append(linuxCommands(output), agentCommand(output), healthCommand(), preShutdownCommand(), versionCommand())...)
	root.SetOut(terminal.NewWriter(os.Stdout))
	return root
}

// withMountHint adds a hint about common mistakes with files and directories that are
// mounted into a container.
func withMountHint(err error) error {
	switch {
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w; this container runs as user %d: chown the mounted path to that user, or use a named volume", err, os.Getuid())
	case errors.Is(err, syscall.EISDIR):
		return fmt.Errorf("%w; Docker mounts an empty directory when the file does not exist on the host", err)
	default:
		return err
	}
}

func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Print the version", Example: "  meshd version", Args: noArgs,
		RunE: func(c *cobra.Command, _ []string) error {
			_, err := fmt.Fprintln(c.OutOrStdout(), "meshd version", release.Version(version)) // same format as --version
			return err
		},
	}
}
