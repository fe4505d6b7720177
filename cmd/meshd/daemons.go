package main

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/cmd/internal/notify"
	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/threads"
)

const agentFile = system.ConfigDir + "agent.hcl"

func agentCommand(output *logs.Output) *cobra.Command {
	c := daemonCommand("agent", "Run the agent on this host", agentFile, daemon[agent.Config]{
		output: output,
		start: func(config agent.Config, log *slog.Logger) (service[agent.Config], error) {
			config.Version = release.Version(version)
			config.LogMetrics = output.DroppedCounter(agentDroppedLines)
			// In a service or container, no user would see the error, so wait for the token instead.
			config.AwaitToken = notify.Managed(os.Getenv) || os.Getpid() == 1
			a, err := agent.New(config, log)
			if err != nil {
				return nil, err
			}
			useXDS(a)
			a.GovernThreads(threads.NarrowWhileIdle)
			if notify.Managed(os.Getenv) {
				a.DetectShutdown(notify.MachineStopping)
				a.KeepSockets(notify.Kept(), notify.Keep)
			}
			return agentService{a}, nil
		},
		check: agent.Check, dir: func(c agent.Config) string { return c.WithDefaults().DataDir },
		level: func(c agent.Config) string { return c.LogLevel },
		live:  []string{"log_level"}, optional: agentFile,
	})
	c.Long = `Run the agent. It joins this host to the mesh, registers the host's services, runs
their health checks, renews their certificates and configures mesh-proxy.

Every setting has a default, so the configuration file is optional. To join the
mesh for the first time, the host needs a join token or a join rule.`
	c.Example = `  # Run with the default configuration file
  meshd agent

  # Validate a configuration file without starting the agent
  meshd agent --config agent.hcl --check-config`
	return c
}

// daemonCommand builds the server or agent command. It handles the configuration file, the configuration check and logging, and
// runs the daemon until it stops.
func daemonCommand[C any](use, short, file string, d daemon[C]) *cobra.Command {
	var check bool
	c := &cobra.Command{
		Use: use, Short: short, Args: noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !check {
				startLogging(d.output)
			}

			if d.flag != "" {
				if _, err := parseLevel(d.flag); err != nil {
					return err
				}
			}
			var config C
			if err := d.read(&config); err != nil {
				return err
			}
			if check {
				return d.checkConfig(cmd, config)
			}
			return d.run(cmd.Context(), config)
		},
	}
	configFlag(c, &d.path, file)
	f := c.Flags()
	f.BoolVar(&check, "check-config", false, "validate the configuration file and this host's prerequisites, then exit")
	f.StringVar(&d.flag, "log-level", "", "log level: debug, info, warn or error (default: log_level in the configuration file, or info)")
	return c
}

func configFlag(c *cobra.Command, path *string, file string) {
	c.Flags().StringVar(path, "config", file, "configuration file (.hcl, .yaml or .json)")
	_ = c.MarkFlagFilename("config", "hcl", "yaml", "json") // the flag was just defined
}

// checkConfig reports that the file is valid, and anything that would keep the program from
// starting.
func (d daemon[C]) checkConfig(cmd *cobra.Command, config C) error {
	text := d.path + " is valid"
	if _, err := os.Stat(d.path); errors.Is(err, fs.ErrNotExist) {
		text = d.path + " does not exist; using the defaults"
	}
	if _, err := fmt.Fprintln(cmd.OutOrStdout(), text); err != nil {
		return err
	}
	tell := func(err error) {
		_, _ = fmt.Fprintf(cmd.ErrOrStderr(), "note: %v\n", err)
	}
	if err := actAsOwner(d.dir(config)); err != nil {
		tell(fmt.Errorf("only the file was checked: %w", err))
		return nil
	}
	err := d.check(cmd.Context(), config)
	if errors.Is(err, join.ErrNoToken) {
		tell(err) // the join token may be provided later
		return nil
	}
	if err != nil {
		return fmt.Errorf("the %s cannot run on this host with this configuration: %w", cmd.Name(), err)
	}
	return nil
}

// readConfig reads and validates a configuration file.
func readConfig(path string, into any) error {
	data, err := manifest.ReadConfigFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return usageError{fmt.Errorf("read the configuration: %w; specify another file with --config", err)}
	}
	if err != nil {
		return fmt.Errorf("read the configuration: %w", err)
	}
	if err := agent.CheckWriters(path); err != nil {
		return usageError{err}
	}
	if err := manifest.DecodeConfig(path, data, into); err != nil {
		return fmt.Errorf("read the configuration: %w", err)
	}
	return nil
}

func parseLevel(level string) (slog.Level, error) {
	var l slog.Level
	if err := l.UnmarshalText([]byte(level)); err != nil {
		return l, usageError{fmt.Errorf("invalid --log-level %q: must be debug, info, warn or error", level)}
	}
	return l, nil
}

func noArgs(c *cobra.Command, args []string) error {
	if len(args) > 0 {
		return usageError{fmt.Errorf("%s takes no arguments, got %q; see %s --help", c.Name(), args[0], c.CommandPath())}
	}
	return nil
}
