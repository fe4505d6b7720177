package host

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/system"
)

func captureHookCommand(a *cli.App) *cobra.Command {
	var units []string

	c := &cobra.Command{
		Use: "hook", Short: "Install or run the systemd hook that exact_unit needs", Args: cli.NoArgs,
		Long: `With --install, add a drop-in to a unit that a service names in workload.exact_unit,
and reload systemd. The unit is not restarted.

The drop-in runs this command without flags whenever the unit starts. That captures
the unit from its first connection, even while the agent is stopped.`,
		Example: "  sudo meshctl capture hook --install backup.service",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(units) == 0 {
				return cli.Usage("no unit specified: use --install UNIT")
			}

			return installUnitHooks(cmd.Context(), a, units)
		},
	}
	c.Flags().StringArrayVar(&units, "install", nil, "install the drop-in for this `unit` (repeatable)")

	return a.Writes(c)
}

// IsUnitHook reports whether the arguments are the drop-in's. It runs as root with the application's environment, so it
// bypasses the command tree, which reads and updates the files that environment variables name.
func IsUnitHook(args []string) bool { return slices.Equal(args, []string{"capture", "hook"}) }

// RunUnitHook asks capture to cover the calling unit, and returns the exit code.
func RunUnitHook(ctx context.Context, a *cli.App) int {
	cfg, err := (&capturer{app: a, file: agentFile}).configOrDefaults()
	if err == nil {
		err = capture.AnnounceUnit(ctx, cfg.WithDefaults().DataDir)
	}

	if err != nil {
		a.Note("meshctl: %v", err)
	}

	return cli.ExitCode(err)
}

func installUnitHooks(ctx context.Context, a *cli.App, units []string) error {
	if runtime.GOOS != "linux" {
		return system.NeedsLinux("capture")
	}

	if err := a.CheckFormat(); err != nil {
		return err
	}

	var changes []cli.Change

	for _, unit := range units {
		definition := catalog.Definition{Name: "any", Workload: catalog.Workload{ExactUnit: unit}}
		if err := definition.Validate(); err != nil || unit == "" {
			return cli.Usage("invalid unit %q: use the full name of an application's service, such as web.service", unit)
		}

		shown, err := exec.CommandContext(ctx, "systemctl", "show", "--property="+capture.HookProperties, unit).Output() //nolint:gosec // a valid name
		if err != nil && !a.DryRun {                                                                                     // a preview also works without systemd
			return fmt.Errorf("read the settings of %s with systemctl: %w", unit, err)
		}

		if err := capture.CheckHook(unit, string(shown)); err != nil {
			return err
		}

		changes = append(changes, cli.Change{
			Kind: "drop-in", Name: capture.UnitDropInPath(unit), Change: "installed", Content: capture.UnitDropInFor(string(shown)),
		})
	}

	if a.DryRun {
		return a.ShowDryRun(changes...)
	}

	var text strings.Builder
	table := cli.Table{Columns: []string{"DROP-IN"}}

	for _, change := range changes {
		if err := writeUnitDropIn(change.Name, change.Content); err != nil {
			return fmt.Errorf("install the drop-in, which requires root: %w", err)
		}

		fmt.Fprintln(&text, "installed", change.Name)
		table.Add(change.Name, change.Name)
	}

	if err := systemctl(ctx, "daemon-reload"); err != nil {
		return fmt.Errorf("reload systemd: %w", err)
	}

	return a.ShowText(text.String(), table, changes)
}

// writeUnitDropIn replaces the file atomically, because systemd could run a truncated command.
func writeUnitDropIn(path, content string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil { //nolint:gosec // unit files are public
		return err
	}

	if err := os.WriteFile(path+".new", []byte(content), 0o644); err != nil { //nolint:gosec // likewise
		return err
	}

	return os.Rename(path+".new", path)
}
